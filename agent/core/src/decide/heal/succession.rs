//! Replaces departing servers before they leave: the healer (the server with the healing Lease) promotes a spare
//! as the successor of each. `hand_over` has the departing server's side.

use super::healer::{Healer, is_deletion_stuck};
use super::quorum::{has_member, voters};
use super::remedy::Advice;
use super::shape::promote;
use super::verdict::Verdict;
use super::{NodeSeen, Order};
use crate::gossip::{Ask, Departure};

/// Orders the next successor. It does not wait for the previous successor to vote, because k3s needs seconds to
/// start, and then waits by itself until etcd, which allows one learner at a time, admits it.
pub(super) fn order_successor(healer: &Healer<'_>) -> Option<Advice> {
    let departures: Vec<Departure> =
        voters(healer.members).filter_map(|member| healer.find_departure(&member.node)).collect();
    let staying = healer.members.len() - departures.len();
    if departures.is_empty() || staying >= healer.wanted_servers() {
        return None;
    }

    // A learner would hold up the removal of a server that has no time left.
    let must_shrink = staying > 0 && departures.contains(&Departure::Overdue);
    if must_shrink || is_membership_unstable(healer) || is_successor_starting(healer) {
        return None;
    }

    // An operator's request can wait for a reboot or a drain that has begun.
    let can_wait = departures.iter().all(|departure| *departure == Departure::Requested);
    let has_open_order = healer.seen.heal.listed_nodes().any(|node| node.order.is_some());
    if can_wait && (has_open_order || healer.seen.heal.draining.is_some()) {
        return None;
    }

    let spare = healer.spares().into_iter().next()?;
    Some(promote(spare, &format!("{staying} of {} servers stay", healer.wanted_servers())))
}

/// Whether a join would fail now. etcd admits no member while one is silent, and a join fails if a member is
/// removed during its start.
fn is_membership_unstable(healer: &Healer<'_>) -> bool {
    let is_member = |name: &str| has_member(healer.members, name);
    let is_being_removed =
        |node: &NodeSeen| node.deleting && is_member(&node.name) && !is_deletion_stuck(healer, node);
    let is_in_doubt = |verdict| matches!(verdict, Verdict::Dead | Verdict::Gone | Verdict::Stranger);

    healer.judged.iter().any(|server| !server.name.is_empty() && is_in_doubt(server.verdict))
        || healer.seen.heal.listed_nodes().any(is_being_removed)
        || healer.live().any(|claim| claim.asks() == Some(Ask::Leaving) && is_member(&claim.name))
}

/// Whether a live machine is becoming a server, and etcd does not list it yet.
fn is_successor_starting(healer: &Healer<'_>) -> bool {
    let is_ordered = |name: &str| healer.node(name).is_some_and(|node| node.order == Some(Order::Server));
    let mut outsiders =
        healer.live().filter(|claim| !claim.is_departing() && !has_member(healer.members, &claim.name));

    outsiders.any(|claim| is_ordered(&claim.name)) || !healer.joining_servers(|peer| peer.live).is_empty()
}
