//! Builds the first line of `muster status`, which sums up the cluster. A machine is "live" if gossip reaches it,
//! and "silent" if not.

use std::collections::BTreeSet;

use super::{Status, StatusPeer};
use crate::gossip::Role;
use crate::types::{MAX_NAMED_NODES, Phase, Rule, Why, counted, format_duration, listed};

/// One sentence about the cluster, or about the reason why this machine is not in it.
pub fn headline(status: &Status) -> String {
    let mut line = describe_state(status);
    if find_store_failure(status).is_some() {
        line.push_str("; backups do not reach the bucket");
    }
    if let Some(pause) = status.paused() {
        line.push_str(&format!("; paused {}", pause.describe_remaining()));
    }
    line
}

/// Why this machine's backups do not reach the bucket. `None` if the newest backup is there all the same.
pub fn find_store_failure(status: &Status) -> Option<&Why> {
    if status.backup.as_ref().is_some_and(|backup| backup.stored) {
        return None;
    }
    status.notes.iter().find(|why| why.rule == Rule::BackupNotStored)
}

fn describe_state(status: &Status) -> String {
    let name = &status.node.name;
    let main_reason = status.why.first();
    let is_due_to = |rule: Rule| main_reason.is_some_and(|why| why.rule == rule);
    let detail = main_reason.map_or("", |why| &*why.detail);

    if is_due_to(Rule::QuorumLost) {
        // Name only this machine, because the other servers may have a quorum behind a broken network.
        return format!("{name} has no quorum: {detail}");
    }
    match status.phase {
        // The detail is the whole headline, and only needs a capital letter.
        Phase::Degraded if is_due_to(Rule::NoServerLive) => detail.replacen("no server", "No server", 1),
        Phase::Parked if is_due_to(Rule::LeftCluster) => format!("{name} has left the cluster: {detail}"),
        Phase::Parked => format!("{name} is waiting for you: {detail}"),
        Phase::Unknown | Phase::Serving | Phase::Degraded => describe_running_cluster(status, detail),
        // Only a cluster that exists has a birth certificate.
        _ if status.certificate.is_none() => {
            let cause = describe_awaited_founders(status).unwrap_or_else(|| detail.to_owned());
            format!("There is no cluster here yet: {cause}")
        }
        Phase::Founding => format!("The cluster is starting: {detail}"),
        _ => format!("{name} is joining the cluster: {detail}"),
    }
}

/// `detail` is the main reason for this machine's phase, and may be empty.
fn describe_running_cluster(status: &Status, detail: &str) -> String {
    let cluster = ClusterSummary::of(status);
    if let Some(text) = cluster.describe_silent_servers() {
        return text;
    }
    if status.phase == Phase::Degraded && !detail.is_empty() {
        return format!("{} is degraded: {detail}", status.node.name);
    }
    if let Some(why) = status.why.iter().find(|why| why.rule == Rule::PodsDoNotStart) {
        let machine = why.machine.as_deref().unwrap_or("a machine");
        return format!("{}; {machine} fails its pod test", cluster.describe_counts());
    }
    cluster.describe_counts()
}

/// How long listed founders may be missing before that looks like a fault. An operator starts them one by one.
const START_GRACE_SECONDS: f64 = 300.0;

/// Names the listed founders that are missing, if they are probably just not started.
pub fn describe_awaited_founders(status: &Status) -> Option<String> {
    let waits = status.why.first()?.has_any_rule(&[Rule::NoPeerAnswers, Rule::WaitingForFounders]);
    // `dropped_unopened` counts messages that cannot be decrypted. They come from a machine with another token.
    let looks_like_fault = status.since_seconds >= START_GRACE_SECONDS || status.gossip.dropped_unopened > 0;
    if !waits || looks_like_fault {
        return None;
    }
    let live = || status.peers.iter().filter(|peer| peer.live).map(|peer| peer.address);
    let is_up = |founder| live().chain(status.node.address).any(|address| address == founder);
    let missing = status.wanted.founders.iter().filter(|founder| !is_up(**founder));
    let missing: Vec<String> = missing.map(ToString::to_string).collect();
    let addresses = match missing.as_slice() {
        [] => return None,
        [only] => only.clone(),
        [others @ .., last] => format!("{} and {last}", others.join(", ")),
    };
    Some(format!("waiting for {addresses}. Run the same command there"))
}

/// A node and for how many seconds it has been silent, where that is known.
pub type SilentMachine<'a> = (&'a str, Option<u64>);

/// The names of this machine and of all live peers. A silent machine with one of these names was replaced.
pub fn live_names(status: &Status) -> BTreeSet<&str> {
    let live = status.peers.iter().filter(|peer| peer.live).map(|peer| &*peer.name);
    live.chain([&*status.node.name]).collect()
}

/// Whether a silent machine's name has been used since, as after `muster reset`.
pub fn is_superseded(status: &Status, silent: &StatusPeer) -> bool {
    let is_heard_more_recently = |other: &StatusPeer| other.recency_key() < silent.recency_key();
    silent.name == status.node.name
        || status.peers.iter().any(|other| other.name == silent.name && is_heard_more_recently(other))
}

/// The cluster's machines, counted and grouped by state.
pub struct ClusterSummary<'a> {
    status: &'a Status,
    /// The number of live servers that are voting etcd members.
    pub voting_servers: usize,
    /// Live servers that are not known to be voters, because their etcd does not answer at the moment.
    unconfirmed_servers: Vec<&'a str>,
    agents: usize,
    /// The number of live machines that are only load balancers.
    balancers: usize,
    pub not_ready: Vec<&'a str>,
    joining: Vec<&'a str>,
    pub silent_servers: Vec<SilentMachine<'a>>,
    pub silent_agents: Vec<SilentMachine<'a>>,
}

impl<'a> ClusterSummary<'a> {
    pub fn of(status: &'a Status) -> Self {
        let mut cluster = Self {
            status,
            voting_servers: 0,
            unconfirmed_servers: Vec::new(),
            agents: 0,
            balancers: usize::from(status.node.balances),
            not_ready: Vec::new(),
            joining: Vec::new(),
            silent_servers: Vec::new(),
            silent_agents: Vec::new(),
        };
        cluster.add_live(&status.node.name, status.node.role, status.k3s.voter, status.k3s.ready);
        for peer in status.peers.iter().filter(|peer| !peer.in_other_cluster) {
            match peer.phase {
                Phase::Joining if peer.live => cluster.joining.push(&peer.name),
                Phase::Serving | Phase::Degraded if peer.live => {
                    cluster.add_live(&peer.name, peer.role, peer.voter, peer.ready);
                    cluster.balancers += usize::from(peer.balances);
                }
                Phase::Serving | Phase::Degraded => cluster.add_silent(peer),
                _ => {}
            }
        }
        cluster.drop_replaced_servers();
        cluster
    }

    fn add_live(&mut self, name: &'a str, role: Role, is_voter: Option<bool>, is_ready: Option<bool>) {
        match role {
            Role::Server if is_voter == Some(true) => self.voting_servers += 1,
            Role::Server => self.unconfirmed_servers.push(name),
            Role::Agent => self.agents += 1,
            Role::Undecided | Role::Unknown => {}
        }
        if is_ready == Some(false) {
            self.not_ready.push(name);
        }
    }

    /// Adds a silent peer, unless it is not expected back.
    fn add_silent(&mut self, peer: &'a StatusPeer) {
        if peer.why == Rule::Leaving || is_superseded(self.status, peer) {
            return;
        }
        let list = if peer.role == Role::Server { &mut self.silent_servers } else { &mut self.silent_agents };
        list.push((peer.name.as_str(), peer.silent_seconds));
    }

    /// Gossip still knows a replaced server for a while, but it must not count as silent.
    fn drop_replaced_servers(&mut self) {
        let status = self.status;
        let knows_etcd_members = status.node.role == Role::Server && status.vitals.datastore.is_none();
        if knows_etcd_members {
            self.silent_servers.retain(|(name, _)| status.k3s.voters.contains_key(*name));
        } else if self.voting_servers >= status.wanted.servers {
            // Enough servers are up, so assume that all the silent ones were replaced.
            self.silent_servers.clear();
        }
    }

    /// Whether a silent machine had asked for a reboot, and is not overdue.
    pub fn is_rebooting(&self, (name, seconds): SilentMachine<'_>) -> bool {
        seconds.is_some_and(|seconds| seconds < self.status.wanted.grace_seconds)
            && self.status.peers.iter().any(|peer| peer.name == name && peer.reboots)
    }

    pub fn runs_without_muster(&self, server: &str) -> bool {
        self.status.k3s.without_muster.iter().any(|name| name == server)
    }

    /// The servers that do not answer, and what will happen to them.
    fn describe_silent_servers(&self) -> Option<String> {
        let silence = describe_silence(&self.silent_servers)?;
        let wanted = &self.status.wanted;
        let is_one = self.silent_servers.len() == 1;

        if is_one && self.is_rebooting(self.silent_servers[0]) {
            return Some(format!("{silence}; it had asked for a reboot"));
        }
        if self.silent_servers.iter().all(|(name, _)| self.runs_without_muster(name)) {
            return Some(format!("Muster on {silence}; k3s still runs there"));
        }
        if !wanted.heals {
            return Some(format!("{silence}. Healing is off: start {}", if is_one { "it" } else { "them" }));
        }
        // Nothing is replaced during a pause, which `headline` mentions.
        if self.status.paused().is_some() {
            return Some(silence);
        }
        if wanted.spares == 0 {
            return Some(format!("{silence}, and no machine can take over: start one"));
        }
        // Servers carry out the replacement, so only they predict it.
        if self.status.node.role != Role::Server {
            return Some(silence);
        }

        let longest_silence =
            self.silent_servers.iter().filter_map(|(_, seconds)| *seconds).max().unwrap_or(0);
        let grace_left = wanted.grace_seconds.saturating_sub(longest_silence);
        let (subject, verb) = if is_one { ("it", "is") } else { ("they", "are") };
        Some(if grace_left > 0 {
            format!(
                "{silence}; {subject} will be replaced in {} at the earliest",
                format_duration(grace_left)
            )
        } else {
            format!("{silence}; {subject} {verb} replaced once Kubernetes reports the same")
        })
    }

    /// The normal headline: the numbers of servers and agents, followed by the machines that are not healthy.
    fn describe_counts(&self) -> String {
        let live_servers = self.voting_servers + self.unconfirmed_servers.len();
        let etcd_voters = self.status.k3s.voters.len();
        if self.status.only_watches() && live_servers < etcd_voters {
            return format!("Muster watches {live_servers} of {etcd_voters} servers; invite the others");
        }

        let wanted_servers = self.status.wanted.servers.max(self.voting_servers);
        let mut parts = vec![format!("Control plane: {} of {wanted_servers} up", self.voting_servers)];
        if self.agents > 0 {
            parts.push(counted(self.agents, "agent"));
        }
        if self.balancers > 0 {
            parts.push(counted(self.balancers, "balancer"));
        }

        let members = self.status.machines();
        parts.extend(self.describe_readiness(&members));
        parts.extend(self.describe_degraded(&members));
        parts.extend(describe_silence(&self.silent_agents));
        if self.voting_servers < wanted_servers && !self.unconfirmed_servers.is_empty() {
            let names = self.unconfirmed_servers.join(", ");
            let verb = if self.unconfirmed_servers.len() == 1 { "is" } else { "are" };
            parts.push(format!("{names} {verb} not confirmed to be up"));
        }
        match self.joining.as_slice() {
            [] if live_servers >= wanted_servers => {}
            [] if self.status.has_just_started() => {
                parts
                    .push("Muster has just started here and has not heard from every machine yet".to_owned());
            }
            [] => parts.push("start another machine".to_owned()),
            [one] => parts.push(format!("{one} is joining")),
            several => parts.push(format!("{} are joining", listed(several))),
        }
        parts.join("; ")
    }

    /// Names the nodes that are not Ready, or says that all are. `None` if neither applies, as during a join.
    fn describe_readiness(&self, members: &[StatusPeer]) -> Option<String> {
        let mut not_ready: Vec<&str> = self.not_ready.clone();
        let mut has_removed_node = false;
        // The Nodes that Kubernetes lists as not Ready.
        for name in &self.status.vitals.not_ready {
            if members.iter().any(|member| member.name == *name) {
                // A member's own report is newer, and has been counted already.
                continue;
            }
            if self.status.peers.iter().any(|peer| peer.name == *name) {
                // Gossip still knows the machine, so it was just removed. That is not worth reporting.
                has_removed_node = true;
            } else {
                // The Node runs no Muster.
                not_ready.push(name);
            }
        }

        let are_members_ready =
            members.iter().filter(|member| member.runs_k3s()).all(|member| member.state() == "Ready");
        let are_all_ready = are_members_ready && self.joining.is_empty() && !has_removed_node;
        match not_ready.as_slice() {
            [] if are_all_ready => Some("all nodes Ready".to_owned()),
            [] => None,
            [one] => Some(format!("{one} is not Ready")),
            several => Some(format!("not Ready: {}", listed(several))),
        }
    }

    /// Names the degraded nodes that no other part of the headline names.
    fn describe_degraded(&self, members: &[StatusPeer]) -> Option<String> {
        let degraded: Vec<&str> = members
            .iter()
            .filter(|member| member.runs_k3s() && member.state() == "degraded")
            .map(|member| member.name.as_str())
            .filter(|name| !self.not_ready.contains(name) && !self.unconfirmed_servers.contains(name))
            .collect();
        match degraded.as_slice() {
            [] => None,
            [one] => Some(format!("{one} is degraded")),
            several => Some(format!("degraded: {}", listed(several))),
        }
    }
}

/// Such as `node1 has not answered for 55 s, node2 for 40 s`. Of many nodes, it names only the one silent for longest.
fn describe_silence(silent: &[SilentMachine<'_>]) -> Option<String> {
    let [(first, seconds), rest @ ..] = silent else { return None };
    let since = |seconds: &Option<u64>| match seconds {
        Some(seconds) => format!("for {}", format_duration(*seconds)),
        None => "since Muster started here".to_owned(),
    };
    if silent.len() > MAX_NAMED_NODES {
        let (name, seconds) = silent.iter().max_by_key(|(_, seconds)| seconds.unwrap_or(u64::MAX))?;
        return Some(format!("{} machines have not answered, {name} {}", silent.len(), since(seconds)));
    }
    let mut text = format!("{first} has not answered {}", since(seconds));
    for (name, seconds) in rest {
        text.push_str(&format!(", {name} {}", since(seconds)));
    }
    Some(text)
}
