//! What is healed, as data: the table of `docs/development/healing.md` is made of it.

use crate::core::Rule;

/// A symptom with its evidence, remedy and guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SymptomRow {
    /// The rule that reports it.
    pub rule: Rule,
    /// What is seen.
    pub symptom: &'static str,
    /// What must agree.
    pub evidence: &'static str,
    /// What is done.
    pub remedy: &'static str,
    /// What holds it back.
    pub guard: &'static str,
    /// What a person does.
    pub person: &'static str,
}

macro_rules! rows {
    ($($rule:ident: $symptom:literal | $evidence:literal | $remedy:literal | $guard:literal | $person:literal;)+) => {
        &[$(SymptomRow {
            rule: Rule::$rule, symptom: $symptom, evidence: $evidence, remedy: $remedy, guard: $guard, person: $person,
        }),+]
    };
}

#[rustfmt::skip]
pub const ROWS: &[SymptomRow] = rows![
    ServerSilent: "a server does not answer"
        | "gossip, a direct question to its supervisor and its etcd, and its Node's condition: all of them"
        | "none until `healing.grace-s` is over"
        | "any sign of life restarts the timer; an unreadable list does not count as a failure"
        | "nothing; or start it";
    VolumesFreed: "a machine, server or agent, is gone for good, and Kubernetes keeps its pods and volumes"
        | "a discovery source that says `terminated`, or a person; its Node's condition"
        | "its Node gets the taint `node.kubernetes.io/out-of-service`; it is removed when the machine is Ready again"
        | "never for silence alone; asked again just before: its kubelet is silent, and nothing answers at its address"
        | "nothing; where nobody else can know it: `muster recover --destroyed NAME --yes`";
    ServerRemoved: "a server has been dead for longer than the grace, or its machine is gone for good"
        | "as above; or another machine has its address and gossips from there, or its own signed report that it lost its data, or a discovery source that says `terminated`"
        | "its Node is deleted; k3s removes its member and its password secret"
        | "a machine must be there to take its place; live voters are a majority before and after; no learner; asked again just before"
        | "nothing";
    NoSpare: "a server is dead and no machine can take its place"
        | "as above"
        | "none: its member is kept, its machine may return"
        | ""
        | "start a machine: it joins by itself";
    RemovalRefused: "a removal would leave too few live voters"
        | "the member list and the claims of live machines"
        | "none"
        | "quorum arithmetic"
        | "start one of the missing servers";
    MemberWithoutNode: "etcd lists a dead member whose Node is gone, or is still being deleted a minute after the grace period"
        | "as above, and no such Node, or one that is being deleted; or its own signed report that it waits for its name"
        | "its member is removed by this server's etcd: k3s removes a member only together with its Node"
        | "as for a server that is removed; the member is identified by name and address; while a Node of that name exists that nobody has deleted, nothing is done"
        | "nothing; without an address: `etcdctl member remove` with the certificates under `server/tls/etcd`";
    SparePromoted: "fewer voters than `servers`"
        | "the member list; no server is joining"
        | "the fittest live agent is drained and ordered to become a server; it keeps its identity and name, and its pods without a controller"
        | "one change at a time; role `agent` and unfit hosts are left out"
        | "nothing";
    SpareFailed: "a promoted machine is not a member after `healing.patience-s`"
        | "its order's age, the member list"
        | "the order is taken back and another spare is tried; the machine gives up by itself (`server-start-failed`)"
        | ""
        | "look at that machine: `muster why`";
    ServerStartFailed: "a machine has tried to become a server for `healing.patience-s` plus 30 s while another server was serving, and its etcd never ran"
        | "its own clock; a list of members in which it does not vote"
        | "it gives up, joins as an agent, and is not promoted for ten minutes; its learner, which keeps others out, is removed by etcd's leader within five minutes"
        | "never a voter, never one whose etcd has run"
        | "look at that machine: `muster log` has the cause";
    ServersMissing: "fewer voters than `servers`, and no spare"
        | "the member list, the claims"
        | "none"
        | ""
        | "start a machine";
    SurplusDemoted: "more voters than `servers`"
        | "the member list, for 30 s, every server healthy"
        | "the least fit is drained and its Node deleted, which ends its pods without a controller; its machine joins again as an agent"
        | "quorum arithmetic; never the healer itself"
        | "nothing";
    Rejoining: "this machine was removed from the cluster while it was offline, or its address changed"
        | "etcd's tombstone or k3s's log, and the member list of a server that serves, verified by the certificate's CA"
        | "its data is moved aside and it joins as a new node"
        | "a list without any voter, or an unverified one, proves nothing"
        | "nothing";
    DataMissing: "a server's k3s data is not on its disk, and no server serves"
        | "the disk, the claims of live machines"
        | "none until a server serves: then its data counts as lost"
        | ""
        | "mount the disk, or start another server";
    RemovalUnverified: "k3s says that this member was removed, and nobody can be asked"
        | "as above"
        | "none until a server answers"
        | ""
        | "start another server; if all are gone: `quorum-lost`";
    NameHeld: "a new machine has the name of a member"
        | "the dead identity, the address, the Node's condition"
        | "the old Node is deleted; without a Node, the password that k3s kept for the name"
        | "quorum arithmetic; never while a machine of that name is alive"
        | "give it another name, if both machines are alive";
    NodeDeleted: "the Node of a machine that serves was deleted"
        | "the API has reported no such Node for a minute"
        | "its k3s is restarted, which registers the Node again; pods keep running"
        | "five minutes where the other servers are not a majority; not again within ten minutes"
        | "nothing; to take a machine out: `muster leave`";
    ServerGone: "an agent's Node is not Ready, and the server in its configuration is gone"
        | "gossip, for 60 s; its own Node's condition"
        | "k3s is configured with a server that serves and restarted; pods keep running"
        | "none while that server is alive, or no other serves"
        | "nothing";
    CertificateRenewal: "k3s's certificates on a machine expire within 30 days"
        | "the certificates on its disk"
        | "its k3s is restarted, which renews them; pods keep running"
        | "servers one at a time, under the Lease `kube-system/muster-restart`, each only while all others vote; not again within a day"
        | "nothing";
    K3sSettingsChanged: "k3s runs with older values of some settings"
        | "the settings with which k3s was started, which its gate writes down"
        | "its k3s is restarted, which applies them; pods keep running"
        | "as for `certificate-renewal`, and never with fewer than three servers"
        | "with one or two servers: `systemctl restart k3s`";
    LeftCluster: "this machine was told to leave"
        | "the request on its disk"
        | "none: it stays out"
        | ""
        | "`muster leave --cancel`";
    NoticesDoubted: "more than half of the machines have a notice that they will be taken away"
        | "the metadata service of each machine, published in gossip"
        | "none: no machine leaves because of a notice"
        | ""
        | "if the notices are true: `muster leave --yes` on the machines that go";
    LeaveRefused: "leaving would cost the cluster its quorum"
        | "quorum arithmetic"
        | "none: it stays"
        | ""
        | "start another server first";
    QuorumLost: "too few voters are alive for any write"
        | "the voters kept in the ledger, gossip; an agent is told by a server"
        | "none, ever, by itself"
        | ""
        | "start the missing servers; only if they are gone for good: `muster recover`";
    MembersSplit: "a live server votes in another etcd cluster under the same certificate"
        | "its claim and this server's own list, for 30 s; the other side learns it from the claim of the server that sees it"
        | "none: every server that sees it or is told is `degraded`, and nothing is removed, promoted or restarted"
        | ""
        | "compare `/db/info` of the servers; keep one side, `muster fold --into` it on every machine of the other";
];

/// The rows as a Markdown table.
#[must_use]
pub fn document() -> String {
    let mut text = String::from(
        "| rule | seen | evidence | what Muster does | what holds it back | what you do |\n|---|---|---|---|---|---|\n",
    );
    for row in ROWS {
        let cells = [row.symptom, row.evidence, row.remedy, row.guard, row.person]
            .map(|cell| if cell.is_empty() { "–".to_owned() } else { cell.to_owned() });
        text.push_str(&format!("| `{}` | {} |\n", row.rule, cells.join(" | ")));
    }
    text
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_table_of_the_docs_is_this_one() {
        crate::core::generated::stands("development/healing.md", "healing", &super::document());
    }
}
