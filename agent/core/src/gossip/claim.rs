//! The format of a node's claim, and of its parts. In the comments on fields, "it" is the node that publishes them.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Role, ServiceSigns, WantedRole, role_or_unknown};
use crate::config::revisions::RevisionClaim;
use crate::founding::{Annulment, Certificate, LastUse, PermissionClaim, Proposal, Register};
use crate::identity::IdentityHashes;
use crate::types::receipt::Receipt;
use crate::types::{
    AdoptionClaim, ClusterId, Instance, KeyState, MusterProgress, NodeId, ParametersHash, Pause, Phase,
    Recovery, Rule, Upgrade, or_default,
};

/// How urgently a machine is leaving the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Departure {
    /// A person asked for it, and the machine keeps running.
    Requested,
    /// The machine powers off, or its cloud terminates it.
    Ending,
    /// The machine goes down so soon that it cannot wait for a replacement.
    Overdue,
    /// A value from a newer version. It counts like `Ending`.
    #[serde(other)]
    Unknown,
}

/// A node's request to its peers. Machines act on these values, so they must never be renamed or change
/// meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ask {
    /// Release this node's name, which another Node or etcd member still holds.
    Name,
    /// This server is leaving, so no other server may leave, and nobody may uncordon it.
    Leaving,
    /// Do not change etcd's members, because this node sees two etcd clusters with one birth certificate.
    Split,
    /// A value from a newer version, which is ignored.
    #[serde(other)]
    Unknown,
}

impl Ask {
    const KNOWN: [Ask; 3] = [Ask::Name, Ask::Leaving, Ask::Split];

    /// The rule that reports this request to the operator. Peers read it in `Claim::why`, so never rename it.
    pub fn rule(self) -> &'static str {
        match self {
            Ask::Name => Rule::NameHeld.name(),
            Ask::Leaving => Rule::Leaving.name(),
            Ask::Split => Rule::MembersSplit.name(),
            Ask::Unknown => "",
        }
    }

    /// The request that a rule implies, if any.
    pub fn of(rule: &str) -> Option<Self> {
        Self::KNOWN.into_iter().find(|ask| ask.rule() == rule)
    }
}

/// Why a server cannot help to make a quorum, although other servers may still list it as a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NoVote {
    /// etcd has removed its member. It keeps its old data until another server is serving.
    Removed,
    /// k3s's data is not on its disk.
    DataMissing,
    /// Its etcd data is damaged.
    Damaged,
    /// Its disk is read-only, so it cannot even step down as a server.
    ReadOnly,
    /// It is joining, and has not voted yet.
    Joining,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

/// How well suited a machine is as the founder. Higher is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
pub struct Fitness {
    /// A grade from measurements of the host, 0 (unfit) to 3. The scale is coarse so that noise does not decide.
    pub class: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BackupClaim {
    /// The newest complete backup on its disk; empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub newest: String,
    /// What that backup holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<Box<BackupData>>,
    /// Whether it uploaded that backup to the store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stored: bool,
    /// When its last drill (a test restore) succeeded, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drilled: Option<i64>,
    /// When it last verified a backup because it could not run a drill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified: Option<i64>,
    /// The backup that its last drill restored. That backup is not deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proven: Option<String>,
    /// The highest revision of the cluster's settings that a backup on its disk has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BackupData {
    pub cluster: ClusterId,
    pub version: crate::backup::DataVersion,
    /// The backup's place in the order of the cluster's backups; `None` if it was made without that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<i64>,
}

impl BackupClaim {
    /// The sequence number of its newest backup, or else that backup's creation time.
    pub fn sequence(&self) -> Option<i64> {
        self.data.as_ref().and_then(|data| data.sequence).or_else(|| crate::backup::made_at(&self.newest))
    }

    /// The sort key of its newest backup. `era` is the era in which that backup was made.
    pub fn rank(&self, era: u64) -> Option<crate::backup::Rank<'_>> {
        Some(crate::backup::Rank { era, sequence: self.sequence()?, id: &self.newest })
    }
}

/// The part of a claim about rolling changes: restarts, upgrades, reboots, and the health checks after them.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RestartClaim {
    /// Whether a restart is due there and waits only for its turn.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub due: bool,
    /// The release that is staged there, while another one runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The release that an operator wants for the cluster. Published by servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted: Option<Upgrade>,
    /// The release that failed there. No other server starts it before an operator's next request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub halted: Option<Upgrade>,
    /// The minor version of etcd's cluster as this server reads it, while another server is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defragmentation: Option<Defragmentation>,
    /// Whether it asks for its turn to reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot: bool,
    /// Whether that reboot happens even if pods cannot move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forced: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeysClaim>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub muster: Option<Box<MusterProgress>>,
    #[serde(rename = "unwell", default, skip_serializing_if = "Option::is_none")]
    pub unhealthy: Option<Unhealthy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_test: Option<Box<PodTestClaim>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_network: Option<Box<PodNetworkClaim>>,
    /// The addresses of load balancers for which nobody answers its ARP requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unannounced: Vec<IpAddr>,
    /// Published by servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agents_wait: Option<AgentsWait>,
    /// Published by servers that have `healing.wait-for`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_for: Option<Box<WaitForClaim>>,
    /// The newest release whose images it has, if it takes them from an archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images: Option<String>,
    /// Whether its host has cgroup version 1, and no setting that lets a newer kubelet start there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub old_cgroups: bool,
    /// The newest `muster pause` or `muster resume`. Published by servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<Box<Pause>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Box<RevisionClaim>>,
}

/// An etcd member's state in the queue for defragmentation. The queue is in gossip, because a full etcd cannot
/// store a Lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Defragmentation {
    Waits,
    Runs,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

/// Why a machine is not known to work, regardless of its Node's status.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Unhealthy {
    pub cause: String,
    /// Whether it has lasted longer than a start of k3s explains.
    #[serde(rename = "lasts", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_persistent: bool,
}

/// A machine's request for a pod test. It is published until the test passes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct PodTestClaim {
    /// Only a pod that has started since this time counts: seconds since 1970, by that machine's clock.
    pub since: i64,
    pub image: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// A lasting fault of the pods' network, as one machine sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct PodNetworkClaim {
    pub failure: String,
    /// Whether its pods reach none of the machines that it probes.
    pub is_isolated: bool,
}

/// A server's verdict on `healing.wait-for`. Agents may not read the objects, so they follow it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WaitForClaim {
    /// Why it is not met.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmet: Option<String>,
}

/// The agent that delays the other agents' restarts: its own left it unhealthy, or it is a release's canary.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AgentsWait {
    pub name: String,
    /// Whether the release that this server runs has failed on that agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub halted: bool,
    /// Whether that agent's turn has yet to begin, and no agent runs that release so far.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub first: bool,
}

/// Published by a server while it drives a change of the key for Secrets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeysClaim {
    /// The keys that its k3s runs with; none between a step of the rotation and the restart that loads them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loaded: Option<KeyState>,
}

impl RestartClaim {
    fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

/// The part of a claim about the cluster's tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenClaim {
    /// Whether it has learned that its own token is retired. Other machines with the same token then create
    /// no cluster either.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retired: bool,
    /// The public id of the token that it sends with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<String>,
    /// The id of the next token, which it already accepts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub knows: Option<String>,
    /// Whether it has only a worker token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub worker: bool,
    /// The keys of retired tokens, each sealed with the current one. Published by servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past: Vec<String>,
    /// The id of the server password that its k3s runs with, once its token has more than one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

impl TokenClaim {
    fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

/// The traffic that a server can take over from another one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TrafficClaim {
    /// Whether its port 80 or 443 accepts connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_web_open: bool,
    /// The hardware address with which it takes part in the election for the floating address.
    #[serde(rename = "card", default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<[u8; 6]>,
}

impl TrafficClaim {
    fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

/// A server's part in fast failover.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FailoverClaim {
    /// The machines from which its probes get no answer, not even a refusal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<IpAddr>,
}

/// Why a new machine could not replace a server with its settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Unusable {
    pub detail: String,
    pub advice: String,
}

/// A problem that a machine has found, and tells the others about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SharedFinding {
    pub rule: String,
    /// Whether an operator must act. Otherwise Muster is at work.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_operator: bool,
}

/// Everything a node publishes about itself in one signed value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Claim {
    /// Version of this format: 1.
    pub v: u8,
    /// The owner: the hash of the key that signed the claim.
    pub owner: NodeId,
    /// Durable counter of starts of the agent.
    pub generation: u64,
    /// Counter of claims within the generation, which orders them.
    pub counter: u64,
    /// Node name, as Kubernetes will know it.
    pub name: String,
    /// Address under which the node serves.
    pub address: IpAddr,
    /// The role its configuration asks for.
    pub wants: WantedRole,
    /// Whether it may vote and create the cluster: role server or auto, host checks passed, not parked.
    pub eligible: bool,
    pub fitness: Fitness,
    /// Its failure domain; empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The node pool that it names; empty if none. It is only displayed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pool: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    /// The latest unreachable machines that no longer have a Node. Published by the server that heals the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub departed: Vec<NodeId>,
    /// Identities that `muster remove` has revoked: the latest, and those that still run. Published by servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<NodeId>,
    /// Hash of its parameters. Their values are a separate entry in gossip.
    pub parameters: ParametersHash,
    pub era: u64,
    /// Its Paxos acceptor state in the vote that creates the cluster; left out once it knows the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub register: Option<Register>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proposal: Option<Proposal>,
    /// The cluster's birth certificate, once it knows that the vote has chosen it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Arc<Certificate>>,
    /// The end of etcd's log on its disk, while it is a server whose member does not vote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<crate::types::LogEnd>,
    /// Why this server would not vote even if the others returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_vote: Option<NoVote>,
    /// Whether the others must not replace this server: a person has stopped its k3s, a change is on trial, or etcd
    /// is loading. Published by servers that do not serve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_excused: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annulment: Option<Annulment>,
    /// How recently clients have used its cluster. Published by servers.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub last_use: Option<LastUse>,
    /// The latest decision that it knows to recover from a lost quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// Whether no server from before that decision runs or can start here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fenced: bool,
    /// Whether it may take part in a founding.
    #[serde(rename = "door", default, skip_serializing_if = "PermissionClaim::is_nothing")]
    pub permission: PermissionClaim,
    pub phase: Phase,
    #[serde(deserialize_with = "role_or_unknown")]
    pub role: Role,
    /// Whether its own etcd member votes, as it sees it; none when unknown or not a server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voter: Option<bool>,
    /// Whether its API answers `/readyz`; none when unknown or not a server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<bool>,
    /// Whether its Kubernetes node is Ready, as it sees it; none when unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// Keyed hashes of the values that no two machines may share.
    #[serde(rename = "marks", default, skip_serializing_if = "IdentityHashes::is_empty")]
    pub identity_hashes: IdentityHashes,
    /// The k3s release that it runs, or will run, such as `v1.36.3+k3s1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k3s_version: Option<String>,
    /// The k3s files that it offers for download. Published by servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shares: Option<Box<super::SharedFiles>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub muster_version: Option<String>,
    /// Its answers to the orders that it has.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub receipts: Vec<Receipt>,
    /// Set while it joins as a server. Read it through [`Claim::is_join_healthy`].
    #[serde(rename = "starts_well", default, skip_serializing_if = "Option::is_none")]
    pub is_join_healthy: Option<bool>,
    #[serde(default, skip_serializing_if = "RestartClaim::is_nothing")]
    pub restart: RestartClaim,
    /// Its token, by public IDs only.
    #[serde(default, skip_serializing_if = "TokenClaim::is_nothing")]
    pub token: TokenClaim,
    /// Whether its pods' packets leave through the interface of the default route, and that is not the
    /// interface of its address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pods_by_route: bool,
    /// Whether this server's cluster reserves memory. Machines that join follow it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reserves_memory: bool,
    /// Whether its cloud has announced the machine's termination.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ending: bool,
    /// Set from the first sign that the machine will leave.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub departure: Option<Departure>,
    #[serde(default, skip_serializing_if = "TrafficClaim::is_nothing")]
    pub traffic: TrafficClaim,
    /// Published by servers while fast failover is on. Agents switch it on when they see this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Box<FailoverClaim>>,
    /// Whether it is new, and has yet to check that it could replace a server with its settings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checks_settings: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unusable: Option<Box<Unusable>>,
    /// A short digest of the name of its autoscaling group. Workers do not publish it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Box<str>>,
    /// Whether it has `healing.mode = "off"`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_reports: bool,
    /// Whether it is an agent that has once failed to become a server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_given_up: bool,
    /// Whether it runs no k3s, and forwards connections to the API servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub balances: bool,
    /// Its backups; `None` for agents that keep none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupClaim>,
    /// The backup that an operator chose on this machine for a new cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Box<AdoptionClaim>>,
    /// Its request to other machines. Read it through [`Claim::asks`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asks: Option<Ask>,
    /// For display: the rule of its first reason, or of its request; empty if nothing blocks.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub why: Cow<'static, str>,
    /// For display: its most serious finding that has lasted.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub finding: Option<Box<SharedFinding>>,
}

impl Claim {
    /// The waits that are normal while k3s joins as a server.
    pub(crate) const USUAL_WAITS: [Rule; 4] =
        [Rule::K3sStarting, Rule::K3sNotYetVoter, Rule::K3sAnotherLearner, Rule::K3sEtcdUnhealthy];

    /// The first claim of an ordinary machine that knows no cluster. Tests build their claims from it.
    pub fn new(owner: NodeId, name: String, address: IpAddr, parameters: ParametersHash) -> Self {
        Self {
            v: 1,
            owner,
            generation: 1,
            counter: 1,
            name,
            address,
            wants: WantedRole::Auto,
            eligible: true,
            fitness: Fitness { class: 2 },
            parameters,
            era: 1,
            register: None,
            proposal: None,
            certificate: None,
            log: None,
            no_vote: None,
            is_excused: None,
            annulment: None,
            last_use: None,
            recovery: None,
            fenced: false,
            permission: PermissionClaim::default(),
            phase: Phase::Seeking,
            role: Role::Undecided,
            voter: None,
            api: None,
            ready: None,
            zone: String::new(),
            pool: String::new(),
            instance: None,
            departed: Vec::new(),
            removed: Vec::new(),
            identity_hashes: IdentityHashes::default(),
            asks: None,
            finding: None,
            k3s_version: None,
            shares: None,
            muster_version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            receipts: Vec::new(),
            is_join_healthy: None,
            restart: RestartClaim::default(),
            token: TokenClaim::default(),
            pods_by_route: false,
            reserves_memory: false,
            backup: None,
            restores: None,
            adoption: None,
            ending: false,
            departure: None,
            checks_settings: false,
            unusable: None,
            group: None,
            only_reports: false,
            has_given_up: false,
            traffic: TrafficClaim::default(),
            failover: None,
            balances: false,
            why: "".into(),
        }
    }

    /// Its request to other machines: the explicit one, or else the one that the rule in `why` implies.
    pub fn asks(&self) -> Option<Ask> {
        self.asks.or_else(|| Ask::of(&self.why))
    }

    /// Whether it joins as a server, and its k3s has met nothing but the usual waits.
    pub fn is_join_healthy(&self) -> bool {
        self.phase == Phase::Joining && self.is_join_healthy == Some(true)
    }

    /// The k3s release that it starts with next; `None` if it reports no release.
    pub fn next_release(&self) -> Option<&str> {
        self.restart.next.as_deref().or(self.k3s_version.as_deref())
    }

    /// Whether it is a server that votes, or would if the others returned.
    pub fn could_vote(&self) -> bool {
        self.role == Role::Server && self.no_vote.is_none()
    }

    /// Whether it is the server that rebuilds etcd in an unfinished recovery (the "survivor"). It then claims no
    /// role, although it has a server's data.
    pub fn is_recovering(&self) -> bool {
        !self.fenced && self.recovery.as_ref().is_some_and(|recovery| recovery.survivor == self.owner)
    }

    pub fn is_in_cluster(&self, cluster: &ClusterId) -> bool {
        self.certificate.as_ref().is_some_and(|certificate| certificate.cluster_id == *cluster)
    }

    pub fn votes(&self) -> bool {
        self.role == Role::Server && self.voter == Some(true)
    }

    fn service(&self) -> ServiceSigns {
        ServiceSigns { role: self.role, voter: self.voter, api: self.api, ready: self.ready }
    }

    pub fn serves(&self) -> bool {
        self.service().serves()
    }

    pub fn is_ready(&self) -> bool {
        self.service().is_ready()
    }

    /// Whether an operator on that machine allowed creating this era's cluster.
    pub fn allows_founding(&self, era: u64) -> bool {
        self.era == era && self.permission.opened && self.certificate.is_none()
    }

    /// Whether its API accepts requests, even if its vote is briefly unknown.
    pub fn takes_requests(&self) -> bool {
        self.role == Role::Server && self.voter != Some(false) && self.api == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::testing;
    use super::*;

    fn claim() -> Claim {
        testing::claim(testing::signer(1).node_id(), 1, 1)
    }

    /// A claim as another version writes it.
    fn with(fields: &[(&str, Value)]) -> Claim {
        let mut text = serde_json::to_value(claim()).unwrap();
        for (key, value) in fields {
            text[*key] = value.clone();
        }
        serde_json::from_str(&text.to_string()).unwrap()
    }

    #[test]
    fn a_newer_word_hides_nothing_else_and_never_passes_for_a_known_one() {
        let newer = with(&[
            ("phase", json!("resting")),
            ("role", json!("witness")),
            ("wants", json!("observer")),
            ("asks", json!("holiday")),
            ("voter", json!(true)),
            ("api", json!(true)),
            ("mood", json!({ "of": "tomorrow" })),
        ]);
        assert_eq!((newer.phase, newer.role), (Phase::Unknown, Role::Unknown));
        assert_eq!((newer.wants, newer.asks()), (WantedRole::Unknown, Some(Ask::Unknown)));
        assert_eq!(
            (newer.name.as_str(), newer.votes(), newer.serves()),
            (claim().name.as_str(), false, false)
        );
        assert!(
            serde_json::from_str::<Role>("\"witness\"").is_err(),
            "a ledger refuses what it does not know"
        );
    }

    #[test]
    fn a_server_whose_vote_is_not_known_for_a_moment_takes_requests() {
        for (role, voter, api, takes) in [
            ("server", json!(true), json!(true), true),
            ("server", Value::Null, json!(true), true),
            ("server", json!(false), json!(true), false),
            ("server", json!(true), Value::Null, false),
            ("agent", Value::Null, json!(true), false),
        ] {
            let claim = with(&[("role", json!(role)), ("voter", voter), ("api", api)]);
            assert_eq!(claim.takes_requests(), takes, "{claim:?}");
        }
    }

    #[test]
    fn every_known_word_is_read_as_itself() {
        for role in [Role::Undecided, Role::Server, Role::Agent] {
            assert_eq!(with(&[("role", json!(role))]).role, role);
        }
        for ask in Ask::KNOWN {
            assert_eq!(with(&[("asks", json!(ask))]).asks(), Some(ask));
            assert_eq!(with(&[("why", json!(ask.rule()))]).asks(), Some(ask), "its reason implies it");
        }
        assert_eq!(with(&[("why", json!("waiting-for-votes"))]).asks(), None);
        let words: Vec<_> = Ask::KNOWN.map(|ask| (json!(ask), ask.rule())).into();
        let spoken = [("name", "name-held"), ("leaving", "leaving"), ("split", "members-split")];
        assert_eq!(
            words,
            spoken.map(|(word, rule)| (json!(word), rule)),
            "spoken between machines: never renamed"
        );
    }

    #[test]
    fn who_asks_for_nothing_says_nothing_of_it() {
        let text = serde_json::to_string(&claim()).unwrap();
        assert!(!text.contains("asks"), "{text}");
    }
}
