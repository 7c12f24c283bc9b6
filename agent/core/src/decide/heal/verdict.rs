//! Combines the evidence on each server into a verdict. Several sources must agree before a server counts as
//! dead, and "unknown" is a verdict of its own. The sources are gossip, a direct probe (`reach`), the Node and etcd.
//!
//! A server's Muster writes its identity on its Node, which tells it from a later machine of the same name. A
//! joining machine "asks for its name" when an old etcd member or Node of that name keeps it out.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::evidence::OwnReport;
use super::quorum::has_member;
use super::{GoneProof, HealSeen, NodeSeen, Reach};
use crate::gossip::{Ask, Claim, Peer, Role};
use crate::types::recovery::recovery_number;
use crate::types::{ClusterId, Datastore, Known, MemberSeen, NodeId, NodeReady, Phase};

pub use crate::decide::heal::evidence::{Evidence, JudgedServer, Membership, Verdict};

/// How long a peer may claim to vote without being in the local member list. After that, it counts as a voter of a
/// second cluster (a split).
pub const SPLIT_DELAY: Duration = Duration::from_secs(30);

impl Verdict {
    pub fn word(self) -> &'static str {
        match self {
            Verdict::Healthy => "healthy",
            Verdict::Suspect => "suspect",
            Verdict::Failing => "failing",
            Verdict::Dead => "dead",
            Verdict::Gone => "gone",
            Verdict::Returned => "returned",
            Verdict::Stranger => "stranger",
            Verdict::Impostor => "impostor",
            Verdict::Unknown => "unknown",
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

impl Evidence {
    /// One line per witness, for display and the decision log.
    pub fn lines(&self) -> Vec<String> {
        let gossip = match self.is_live_in_gossip {
            Some(true) => "live",
            Some(false) => "silent",
            None => "never heard",
        };
        let reach = match self.reach {
            Some(Reach::Serves) => "answers",
            Some(Reach::Answers) => "its API is not ready",
            Some(Reach::Refuses) => "nothing listens",
            Some(Reach::Silent) => "no answer",
            None => "not yet",
        };
        let node: &str = match &self.node {
            Known::Yes(NodeReady::Ready) => "Ready",
            Known::Yes(NodeReady::NotReady) => "not Ready",
            Known::Yes(NodeReady::Unheard(reason)) => reason,
            Known::Absent => "no such Node",
            Known::Unknown(unread) => &unread.cause,
        };
        let mut lines = vec![
            format!("gossip: {gossip}"),
            format!("asked directly: {reach}"),
            format!("Kubernetes: {node}"),
        ];
        let etcd = self.etcd.map(|membership| match membership {
            Membership::Voter => "etcd: voter",
            Membership::Learner => "etcd: learner",
            Membership::None => "etcd: no member",
        });
        lines.extend(etcd.map(str::to_owned));
        lines.extend(self.termination_source.iter().map(|by| format!("terminated: {by}")));
        lines.extend(self.replaced.iter().map(|by| format!("replaced: {by}")));
        lines
    }
}

/// This node, which needs no evidence about itself.
#[derive(Debug, Clone, Copy)]
pub struct OwnServer<'a> {
    pub id: &'a NodeId,
    pub name: &'a str,
}

/// Judges every member, and every live server that is not a member.
pub fn judge(
    own: OwnServer<'_>,
    members: &[MemberSeen],
    peers: &BTreeMap<NodeId, Peer>,
    seen: &HealSeen,
) -> Vec<JudgedServer> {
    let mut judged: Vec<JudgedServer> =
        members.iter().map(|member| judge_member(own, member, peers, seen)).collect();
    let datastore = Datastore::of(members);
    for peer in peers.values().filter(|peer| peer.live && peer.claim.role == Role::Server) {
        let claim = &peer.claim;
        if has_member(members, &claim.name) {
            continue;
        }
        judged.push(JudgedServer {
            name: claim.name.clone(),
            address: Some(claim.address),
            verdict: match datastore {
                Datastore::Etcd if claim.voter == Some(true) => Verdict::Stranger,
                // All servers on a database read the same Nodes. A server that is missing there is new, or
                // its Node was deleted.
                Datastore::Etcd | Datastore::Database => Verdict::Returned,
            },
            evidence: Evidence {
                is_live_in_gossip: Some(true),
                report: Some(OwnReport::of(claim)),
                reach: seen.reach.get(&claim.address).copied(),
                node: Known::Absent,
                etcd: (datastore == Datastore::Etcd).then_some(Membership::None),
                termination_source: None,
                replaced: None,
            },
        });
    }
    judged
}

/// Live servers of this cluster that claim to vote but are not in this server's own list: either one list is old,
/// or there are two clusters. Servers from before a recovery (`recovery` is the number that this node knows) do
/// not count, because they were given up.
pub fn list_unlisted_voters<'a>(
    members: &'a [MemberSeen],
    peers: &'a BTreeMap<NodeId, Peer>,
    cluster: &'a ClusterId,
    recovery: u64,
) -> impl Iterator<Item = &'a str> {
    peers
        .values()
        .filter(|peer| peer.live)
        .map(|peer| &*peer.claim)
        .filter(move |claim| {
            claim.is_in_cluster(cluster) && recovery_number(claim.recovery.as_ref()) >= recovery
        })
        .filter(|claim| claim.votes() && Datastore::of(members) == Datastore::Etcd)
        .map(|claim| claim.name.as_str())
        .filter(|name| !has_member(members, name))
}

fn judge_member(
    own: OwnServer<'_>,
    member: &MemberSeen,
    peers: &BTreeMap<NodeId, Peer>,
    seen: &HealSeen,
) -> JudgedServer {
    let node = seen.node(&member.node);
    let identity = node.and_then(|node| node.identity.as_deref());
    // Find the member's machine by the identity on its Node, or else by name and address in gossip.
    let is_members_machine = |claim: &Claim| match identity {
        Some(identity) => claim.owner.as_str() == identity,
        None => claim.name == member.node && member.address.is_none_or(|address| address == claim.address),
    };
    let is_self = member.node == own.name && identity.is_none_or(|identity| identity == own.id.as_str());
    let member_peers: Vec<&Peer> = peers.values().filter(|peer| is_members_machine(&peer.claim)).collect();
    let is_live_in_gossip = if is_self {
        Some(true)
    } else if member_peers.is_empty() {
        None
    } else {
        Some(member_peers.iter().any(|peer| peer.live))
    };
    // Look for another machine that has taken the member's address or name.
    let is_other_machine = |peer: &&Peer| peer.live && !is_members_machine(&peer.claim);
    // A claimed address counts only if the machine's gossip comes from it.
    let sends_from_claimed_address = |peer: &&Peer| {
        let address = peer.claim.address;
        peer.gossip_address.ip().to_canonical() == address && !seen.unproven_addresses.contains(&address)
    };
    let peer_at_same_address = peers
        .values()
        .filter(is_other_machine)
        .filter(sends_from_claimed_address)
        .find(|peer| member.address == Some(peer.claim.address));
    let peer_with_same_name =
        peers.values().filter(is_other_machine).find(|peer| peer.claim.name == member.node);
    let reach = member.address.and_then(|address| seen.reach.get(&address).copied());
    // An unknown role from a newer version does not prove that the machine has no server data.
    let has_no_server_data =
        |claim: &Claim| matches!(claim.role, Role::Undecided | Role::Agent) && !claim.is_recovering();
    // A live machine can itself prove that the member's data is gone, in three ways.
    // 1. It has the identity on the Node, and reports that it has no server data.
    let live_claims = || member_peers.iter().filter(|peer| peer.live).map(|peer| &*peer.claim);
    let reports_no_data = identity.is_some() && live_claims().any(has_no_server_data);
    // 2. It already rejoins as a server, and asks for its name. Without an identity, the Node must be absent or an
    //    agent's. Several claims may then match by name and address, and each must be without data or joining.
    let asks_for_name = matches!(seen.nodes, Known::Yes(_))
        && (identity.is_some() || node.is_none_or(NodeSeen::is_agent_node))
        && live_claims().any(|claim| claim.asks() == Some(Ask::Name));
    let joins = |claim: &Claim| claim.role == Role::Server && claim.phase == Phase::Joining;
    let waits_for_name =
        asks_for_name && !is_self && live_claims().all(|claim| has_no_server_data(claim) || joins(claim));
    // 3. The Node has no identity, and its kubelet is silent or an agent's. All live machines with the member's name
    //    and address report that they have no server data.
    let runs_agent =
        |node: &NodeSeen| node.is_agent_node() && live_claims().any(|claim| claim.role == Role::Agent);
    let is_node_abandoned =
        node.is_some_and(|node| (node.identity.is_none() && node.is_kubelet_silent()) || runs_agent(node));
    let live_peers = || member_peers.iter().copied().filter(|peer| peer.live);
    let namesakes_have_no_data = is_node_abandoned
        && !is_self
        && live_peers().next().is_some()
        && live_peers().all(|peer| has_no_server_data(&peer.claim) && sends_from_claimed_address(&peer));
    let is_identified_machine_silent = identity.is_some() && is_live_in_gossip != Some(true);
    let replaced = if is_identified_machine_silent && let Some(peer) = peer_at_same_address {
        Some(format!("{} at {} is another machine", peer.claim.name, peer.claim.address))
    } else if reports_no_data {
        Some("the machine itself reports that it has no server data any more".to_owned())
    } else if namesakes_have_no_data {
        Some("the machine of that name and address reports that it has no server data".to_owned())
    } else if waits_for_name {
        Some("the machine of that name and address reports that it waits for its name".to_owned())
    } else {
        None
    };
    let membership = if member.learner { Membership::Learner } else { Membership::Voter };
    let evidence = Evidence {
        is_live_in_gossip,
        report: live_claims().next().map(OwnReport::of),
        reach,
        node: node_ready(seen, node),
        etcd: (member.datastore == Datastore::Etcd).then_some(membership),
        termination_source: member
            .address
            .and_then(|address| seen.terminated.get(&address).cloned())
            .or_else(|| Some(GoneProof::of_node(seen, node?)?.to_string())),
        replaced,
    };
    let is_identified_machine_live = identity.is_some() && is_live_in_gossip == Some(true);
    let has_impostor = !is_self && is_identified_machine_live && peer_with_same_name.is_some();
    JudgedServer {
        name: member.node.clone(),
        address: member.address,
        verdict: if is_self { Verdict::Healthy } else { verdict(&evidence, has_impostor) },
        evidence,
    }
}

fn node_ready(seen: &HealSeen, node: Option<&NodeSeen>) -> Known<NodeReady> {
    match (&seen.nodes, node) {
        (Known::Yes(_), Some(node)) => node.ready.clone(),
        (Known::Yes(_), None) => Known::Absent,
        (Known::Absent, _) => Known::unknown("the servers' Nodes", "not listed"),
        (Known::Unknown(unread), _) => Known::Unknown(unread.clone()),
    }
}

/// Combines the evidence. The Ready condition `Unknown` means a silent kubelet, and agrees with the other
/// sources. A list of Nodes that could not be read confirms nothing.
fn verdict(evidence: &Evidence, has_impostor: bool) -> Verdict {
    if has_impostor {
        return Verdict::Impostor;
    }
    let answers = evidence.reach.is_some_and(Reach::answers);
    let is_unreachable = matches!(evidence.reach, Some(Reach::Silent | Reach::Refuses));
    if evidence.replaced.is_some() && !answers {
        return Verdict::Gone;
    }
    if evidence.termination_source.is_some() && !answers && evidence.is_live_in_gossip != Some(true) {
        return Verdict::Gone;
    }
    let not_ready = match &evidence.node {
        Known::Yes(ready) => *ready != NodeReady::Ready,
        Known::Absent => true,
        Known::Unknown(_) => return Verdict::Unknown,
    };
    let has_probe_failed = evidence.reach.is_some_and(|reach| reach != Reach::Serves);
    let is_live = evidence.is_live_in_gossip == Some(true);
    if is_live && !not_ready && !has_probe_failed {
        Verdict::Healthy
    } else if !is_live && is_unreachable && not_ready {
        Verdict::Dead
    } else if !is_live && evidence.reach.is_none() {
        Verdict::Unknown
    } else if has_probe_failed && is_failure_confirmed(evidence, not_ready) {
        Verdict::Failing
    } else {
        Verdict::Suspect
    }
}

/// A failed probe needs a second witness, because the fault may be in this server's own link.
fn is_failure_confirmed(evidence: &Evidence, is_node_unready: bool) -> bool {
    // A learner never serves, and etcd removes a slow one itself.
    if evidence.etcd == Some(Membership::Learner) {
        return false;
    }
    match evidence.report {
        // The server's Muster reports a reason for the downtime, such as a manual stop.
        Some(OwnReport::Excused) => false,
        Some(OwnReport::Fails) => true,
        Some(OwnReport::Serves) | None => is_node_unready,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evidence(gossip: Option<bool>, reach: Option<Reach>, node: Known<NodeReady>) -> Evidence {
        Evidence {
            is_live_in_gossip: gossip,
            report: None,
            reach,
            node,
            etcd: Some(Membership::Voter),
            termination_source: None,
            replaced: None,
        }
    }

    #[test]
    fn all_witnesses_must_agree_on_a_death() {
        use Reach::{Answers, Refuses, Serves, Silent};
        let (well, not_ready) = (|| Known::Yes(NodeReady::Ready), || Known::Yes(NodeReady::NotReady));
        let lost = || Known::Yes(NodeReady::Unheard("NodeStatusUnknown".into()));
        let unread = || Known::unknown("the servers' Nodes", "no answer");
        let cases = [
            (Some(true), Some(Serves), well(), Verdict::Healthy),
            // Not probed yet, and everything else is healthy.
            (Some(true), None, well(), Verdict::Healthy),
            (Some(false), Some(Silent), lost(), Verdict::Dead),
            (Some(false), Some(Silent), not_ready(), Verdict::Dead),
            (Some(false), Some(Refuses), lost(), Verdict::Dead),
            (None, Some(Silent), lost(), Verdict::Dead),
            (Some(false), Some(Silent), Known::Absent, Verdict::Dead),
            // A single witness that reports a sign of life is enough.
            (Some(false), Some(Answers), lost(), Verdict::Failing),
            (Some(true), Some(Silent), lost(), Verdict::Failing),
            (Some(false), Some(Serves), lost(), Verdict::Suspect),
            (Some(true), Some(Answers), well(), Verdict::Suspect),
            (Some(false), Some(Silent), well(), Verdict::Suspect),
            (Some(true), Some(Serves), not_ready(), Verdict::Suspect),
            // Unknown never counts as dead.
            (Some(false), Some(Silent), unread(), Verdict::Unknown),
            (Some(false), None, lost(), Verdict::Unknown),
            (None, None, unread(), Verdict::Unknown),
        ];
        for (gossip, reach, node, wanted) in cases {
            let evidence = evidence(gossip, reach, node);
            assert_eq!(verdict(&evidence, false), wanted, "{evidence:?}");
        }
    }

    #[test]
    fn a_machine_that_is_terminated_or_replaced_is_gone_unless_it_speaks() {
        let mut gone = evidence(Some(false), Some(Reach::Silent), Known::Yes(NodeReady::Ready));
        gone.termination_source = Some("aws".into());
        assert_eq!(verdict(&gone, false), Verdict::Gone);
        gone.reach = Some(Reach::Answers);
        assert_eq!(verdict(&gone, false), Verdict::Suspect, "it still answers");
        let mut replaced = evidence(Some(false), Some(Reach::Refuses), Known::Yes(NodeReady::Ready));
        replaced.replaced = Some("node3 at 10.0.0.3".into());
        assert_eq!(verdict(&replaced, false), Verdict::Gone);
        replaced.reach = Some(Reach::Answers);
        assert_eq!(verdict(&replaced, false), Verdict::Suspect);
    }
}
