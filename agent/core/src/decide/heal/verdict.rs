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
        if let Some(membership) = self.etcd {
            let membership = match membership {
                Membership::Voter => "voter",
                Membership::Learner => "learner",
                Membership::None => "no member",
            };
            lines.push(format!("etcd: {membership}"));
        }
        if let Some(source) = &self.termination_source {
            lines.push(format!("terminated: {source}"));
        }
        if let Some(reason) = &self.replaced {
            lines.push(format!("replaced: {reason}"));
        }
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
    let is_self = member.node == own.name && identity.is_none_or(|identity| identity == own.id.as_str());
    let matches_member = |peer: &Peer| is_members_machine(&peer.claim, member, identity);
    let live_peers = || peers.values().filter(|peer| peer.live);
    let live_member_peers: Vec<&Peer> = live_peers().filter(|peer| matches_member(peer)).collect();
    let other_live_peers = || live_peers().filter(|peer| !matches_member(peer));
    let is_live = is_self || !live_member_peers.is_empty();
    let was_ever_heard = is_self || peers.values().any(matches_member);

    // Only the identity on the Node can tell the member's machine from another one with its address or name.
    let is_identified = identity.is_some();
    let replaced = if is_live {
        find_report_of_lost_data(seen, node, &live_member_peers, is_self).map(str::to_owned)
    } else if is_identified {
        find_report_of_taken_address(seen, member, other_live_peers())
    } else {
        None
    };
    let has_impostor =
        is_live && is_identified && other_live_peers().any(|peer| peer.claim.name == member.node);

    let membership = if member.learner { Membership::Learner } else { Membership::Voter };
    let evidence = Evidence {
        is_live_in_gossip: was_ever_heard.then_some(is_live),
        report: live_member_peers.first().map(|peer| OwnReport::of(&peer.claim)),
        reach: member.address.and_then(|address| seen.reach.get(&address).copied()),
        node: node_ready(seen, node),
        etcd: (member.datastore == Datastore::Etcd).then_some(membership),
        termination_source: find_termination_source(seen, member, node),
        replaced,
    };
    JudgedServer {
        name: member.node.clone(),
        address: member.address,
        verdict: if is_self { Verdict::Healthy } else { verdict(&evidence, has_impostor) },
        evidence,
    }
}

/// Recognizes the member's machine by the `identity` on its Node, or without one by its name and address.
fn is_members_machine(claim: &Claim, member: &MemberSeen, identity: Option<&str>) -> bool {
    match identity {
        Some(identity) => claim.owner.as_str() == identity,
        None => claim.name == member.node && member.address.is_none_or(|address| address == claim.address),
    }
}

/// Says which other machine now sends from the member's address, if one does.
fn find_report_of_taken_address<'a>(
    seen: &HealSeen,
    member: &MemberSeen,
    mut other_live_peers: impl Iterator<Item = &'a Peer>,
) -> Option<String> {
    let successor = other_live_peers
        .find(|peer| member.address == Some(peer.claim.address) && sends_from_claimed_address(seen, peer))?;
    Some(format!("{} at {} is another machine", successor.claim.name, successor.claim.address))
}

/// How a member's own machine shows that the member's data is gone, if it does. `live_peers` are those that have the
/// identity on the member's Node. Without an identity, they are all that have the member's name and address.
fn find_report_of_lost_data(
    seen: &HealSeen,
    node: Option<&NodeSeen>,
    live_peers: &[&Peer],
    is_self: bool,
) -> Option<&'static str> {
    let identity = node.and_then(|node| node.identity.as_deref());
    let claims = || live_peers.iter().map(|peer| &*peer.claim);
    if identity.is_some() && claims().any(has_no_server_data) {
        return Some("the machine itself reports that it has no server data any more");
    }
    if is_self || live_peers.is_empty() {
        return None;
    }

    // A match by name and address is weaker, so the Node must agree: its kubelet is silent, or is an agent's.
    let is_node_without_server = node.is_some_and(|node| {
        let runs_agent = node.is_agent_node() && claims().any(|claim| claim.role == Role::Agent);
        identity.is_none() && (node.is_kubelet_silent() || runs_agent)
    });
    let proves_no_data =
        |peer: &&Peer| has_no_server_data(&peer.claim) && sends_from_claimed_address(seen, peer);
    if is_node_without_server && live_peers.iter().all(proves_no_data) {
        return Some("the machine of that name and address reports that it has no server data");
    }

    // The machine may already be joining as a server again, and ask for its name. If the Node has no identity, that
    // counts only if the Node is absent or an agent's.
    let are_nodes_read = matches!(seen.nodes, Known::Yes(_));
    let does_node_agree = are_nodes_read && (identity.is_some() || node.is_none_or(NodeSeen::is_agent_node));
    let asks_for_name = claims().any(|claim| claim.asks() == Some(Ask::Name));
    let joins = |claim: &Claim| claim.role == Role::Server && claim.phase == Phase::Joining;
    if does_node_agree && asks_for_name && claims().all(|claim| has_no_server_data(claim) || joins(claim)) {
        return Some("the machine of that name and address reports that it waits for its name");
    }
    None
}

/// An unknown role from a newer version does not prove that the machine has no server data.
fn has_no_server_data(claim: &Claim) -> bool {
    matches!(claim.role, Role::Undecided | Role::Agent) && !claim.is_recovering()
}

/// A claimed address counts only if the machine's gossip comes from it.
fn sends_from_claimed_address(seen: &HealSeen, peer: &Peer) -> bool {
    let address = peer.claim.address;
    peer.gossip_address.ip().to_canonical() == address && !seen.unproven_addresses.contains(&address)
}

fn find_termination_source(seen: &HealSeen, member: &MemberSeen, node: Option<&NodeSeen>) -> Option<String> {
    if let Some(address) = member.address
        && let Some(source) = seen.terminated.get(&address)
    {
        return Some(source.clone());
    }
    let node = node?;
    GoneProof::of_node(seen, node).map(|proof| proof.to_string())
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
