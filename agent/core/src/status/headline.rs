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
    let (rule, detail) = status.why.first().map_or(("", ""), |why| (&*why.rule, &*why.detail));
    let name = &status.node.name;
    if *rule == Rule::QuorumLost {
        // Name only this machine, because the other servers may have a quorum behind a broken network.
        return format!("{name} has no quorum: {detail}");
    }
    if *rule == Rule::NoServerLive && status.phase == Phase::Degraded {
        return detail.replacen("no server", "No server", 1);
    }
    match status.phase {
        Phase::Parked if *rule == Rule::LeftCluster => format!("{name} has left the cluster: {detail}"),
        Phase::Parked => format!("{name} is waiting for you: {detail}"),
        Phase::Unknown | Phase::Serving | Phase::Degraded => {
            let cluster = ClusterSummary::of(status);
            if let Some(text) = cluster.describe_silent_servers() {
                text
            } else if status.phase == Phase::Degraded && !detail.is_empty() {
                format!("{name} is degraded: {detail}")
            } else if let Some(why) = status.why.iter().find(|why| why.rule == Rule::PodsDoNotStart) {
                let machine = why.machine.as_deref().unwrap_or("a machine");
                format!("{}; {machine} fails its pod test", cluster.describe_counts())
            } else {
                cluster.describe_counts()
            }
        }
        _ if status.certificate.is_none() => {
            format!(
                "There is no cluster here yet: {}",
                describe_awaited_founders(status).as_deref().unwrap_or(detail)
            )
        }
        Phase::Founding => format!("The cluster is starting: {detail}"),
        _ => format!("{name} is joining the cluster: {detail}"),
    }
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
    let (last, others) = missing.split_last()?;
    let and = if others.is_empty() { "" } else { " and " };
    Some(format!("waiting for {}{and}{last}. Run the same command there", others.join(", ")))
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
        let is_server = status.node.role == Role::Server;
        let own_name = status.node.name.as_str();
        let votes = status.k3s.voter == Some(true);
        let mut cluster = Self {
            status,
            voting_servers: usize::from(is_server && votes),
            unconfirmed_servers: Vec::from_iter((is_server && !votes).then_some(own_name)),
            agents: usize::from(status.node.role == Role::Agent),
            balancers: usize::from(status.node.balances),
            not_ready: Vec::from_iter((status.k3s.ready == Some(false)).then_some(own_name)),
            joining: Vec::new(),
            silent_servers: Vec::new(),
            silent_agents: Vec::new(),
        };
        for peer in status.peers.iter().filter(|peer| !peer.in_other_cluster) {
            let name = peer.name.as_str();
            if peer.live && peer.phase == Phase::Joining {
                cluster.joining.push(name);
            }
            if !matches!(peer.phase, Phase::Serving | Phase::Degraded) {
                continue;
            }
            if peer.live {
                match peer.role {
                    Role::Server if peer.voter == Some(true) => cluster.voting_servers += 1,
                    Role::Server => cluster.unconfirmed_servers.push(name),
                    Role::Agent => cluster.agents += 1,
                    Role::Undecided | Role::Unknown => {}
                }
                cluster.balancers += usize::from(peer.balances);
                if peer.ready == Some(false) {
                    cluster.not_ready.push(name);
                }
                continue;
            }
            let is_expected_back = peer.why != Rule::Leaving && !is_superseded(status, peer);
            if is_expected_back && peer.role == Role::Server {
                cluster.silent_servers.push((name, peer.silent_seconds));
            } else if is_expected_back {
                cluster.silent_agents.push((name, peer.silent_seconds));
            }
        }
        // Gossip still knows replaced servers for a while, and they must not count as silent. etcd's members tell
        // which were replaced. Without that list, assume that all were once enough servers are up.
        let knows_etcd_members = is_server && status.vitals.datastore.is_none();
        if knows_etcd_members {
            cluster.silent_servers.retain(|(name, _)| status.k3s.voters.contains_key(*name));
        } else if cluster.voting_servers >= status.wanted.servers {
            cluster.silent_servers.clear();
        }
        cluster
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
        let longest_silence =
            self.silent_servers.iter().filter_map(|(_, seconds)| *seconds).max().unwrap_or(0);
        let (it, is) = if self.silent_servers.len() == 1 { ("it", "is") } else { ("they", "are") };
        let grace_left = wanted.grace_seconds.checked_sub(longest_silence);
        Some(match grace_left {
            _ if matches!(*self.silent_servers, [one] if self.is_rebooting(one)) => {
                format!("{silence}; it had asked for a reboot")
            }
            _ if self.silent_servers.iter().all(|(name, _)| self.runs_without_muster(name)) => {
                format!("Muster on {silence}; k3s still runs there")
            }
            _ if !wanted.heals => {
                format!("{silence}. Healing is off: start {}", if it == "it" { "it" } else { "them" })
            }
            _ if self.status.paused().is_some() => silence,
            _ if wanted.spares == 0 => format!("{silence}, and no machine can take over: start one"),
            _ if self.status.node.role != Role::Server => silence,
            Some(left) if left > 0 => {
                format!("{silence}; {it} will be replaced in {} at the earliest", format_duration(left))
            }
            _ => format!("{silence}; {it} {is} replaced once Kubernetes reports the same"),
        })
    }

    /// The normal headline: the numbers of servers and agents, followed by the machines that are not healthy.
    fn describe_counts(&self) -> String {
        let live_servers = self.voting_servers + self.unconfirmed_servers.len();
        let voters = self.status.k3s.voters.len();
        if self.status.only_watches() && live_servers < voters {
            return format!("Muster watches {live_servers} of {voters} servers; invite the others");
        }
        let wanted = self.status.wanted.servers.max(self.voting_servers);
        let mut text = format!("Control plane: {} of {wanted} up", self.voting_servers);
        for (count, what) in [(self.agents, "agent"), (self.balancers, "balancer")] {
            if count > 0 {
                text.push_str(&format!("; {}", counted(count, what)));
            }
        }
        let mut members = self.status.machines();
        // Use Kubernetes's list of unready Nodes only for non-members, because a member's own report is newer.
        let unready_nodes = self.status.vitals.not_ready.iter().map(String::as_str);
        let non_members = unready_nodes.filter(|name| members.iter().all(|member| member.name != *name));
        // A non-member that gossip still knows was just removed, and is not reported. The others run no Muster.
        let (removed, without_muster): (Vec<&str>, Vec<&str>) =
            non_members.partition(|name| self.status.peers.iter().any(|peer| peer.name == *name));
        let not_ready: Vec<&str> = self.not_ready.iter().copied().chain(without_muster).collect();
        members.retain(StatusPeer::runs_k3s);
        let all_ready = self.joining.is_empty()
            && removed.is_empty()
            && members.iter().all(|member| member.state() == "Ready");
        match not_ready[..] {
            [] if all_ready => text.push_str("; all nodes Ready"),
            [] => {}
            [one] => text.push_str(&format!("; {one} is not Ready")),
            ref several => text.push_str(&format!("; not Ready: {}", listed(several))),
        }
        let is_already_named =
            |name: &str| self.not_ready.contains(&name) || self.unconfirmed_servers.contains(&name);
        let degraded =
            members.iter().filter(|member| member.state() == "degraded" && !is_already_named(&member.name));
        match degraded.map(|member| &*member.name).collect::<Vec<_>>()[..] {
            [] => {}
            [one] => text.push_str(&format!("; {one} is degraded")),
            ref several => text.push_str(&format!("; degraded: {}", listed(several))),
        }
        if let Some(silence) = describe_silence(&self.silent_agents) {
            text.push_str(&format!("; {silence}"));
        }
        if self.voting_servers < wanted && !self.unconfirmed_servers.is_empty() {
            let names = self.unconfirmed_servers.join(", ");
            let is = if self.unconfirmed_servers.len() == 1 { "is" } else { "are" };
            text.push_str(&format!("; {names} {is} not confirmed to be up"));
        }
        match &*self.joining {
            [] if self.voting_servers + self.unconfirmed_servers.len() >= wanted => {}
            [] if self.status.has_just_started() => {
                text.push_str("; Muster has just started here and has not heard from every machine yet");
            }
            [] => text.push_str("; start another machine"),
            [one] => text.push_str(&format!("; {one} is joining")),
            several => text.push_str(&format!("; {} are joining", listed(several))),
        }
        text
    }
}

/// The verb for the servers' work: they vote in etcd, or serve from an external database.
pub fn describe_serving_verb(status: &Status, servers: usize) -> &'static str {
    match (status.vitals.datastore.is_some(), servers) {
        (false, 1) => "votes",
        (false, _) => "vote",
        (true, 1) => "serves",
        (true, _) => "serve",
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
