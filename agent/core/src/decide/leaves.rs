//! The rules for a member after `muster leave` or a termination notice. Each returns a plan, a note (a reason that
//! leaves the tick to a member's usual rules), or `None` if it does not apply. Leaving ends with `discard`. A leave is
//! "unattended" if the machine goes down anyway, by termination or power-off.
//! `seen.k3s.members` is this server's own list of etcd's members, and `seen.members` is another server's list.

use std::time::Duration;

use super::admission::{Hazard, Refusal, admit_now, hazard, leave_operation};
use super::heal::{self, Remedy, quorum};
use super::plan::{Act, FAST_TICK, MOVED_ASIDE, WAITING_TICK, acts, ask_members, plan_discard_data, waits};
use super::rules::{Case, MemberRule, RuleResult};
use super::{features, hand_over};
use crate::feature::Checkpoint;
use crate::gossip::Role;
use crate::types::{Datastore, MemberSeen, Phase, Rule, Why};

/// How long a leaving agent waits for a server to answer, so that its pods can be moved first. This is longer
/// than k3s's own failover to another server, and shorter than the two-minute notice that clouds give.
const SERVER_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The rules for a leaving agent. The first match decides.
const AGENT: &[MemberRule] = &[
    waits_for_admission,
    waits_for_a_server,
    drains_agent,
    |case| waits_for_features(case, Checkpoint::StopAgent),
    finishes_leaving,
];

/// The rules for a leaving server. The first match decides, so a server that etcd may have removed already never
/// reaches the quorum check in `waits_for_admission`.
const SERVER: &[MemberRule] = &[
    finishes_if_removed,
    |case| waits_for_features(case, Checkpoint::StartToLeave),
    // Its own API gives no answer.
    finishes_if_address_changed,
    starts_k3s_first,
    waits_for_member_list,
    asks_whether_it_was_removed,
    // Its own API answers.
    confirms_absence_from_own_list,
    hand_over::waits_for_successor,
    stays_if_all_servers_leave,
    |case| waits_for_features(case, Checkpoint::GiveUpVote),
    waits_for_admission,
    resigns_its_vote,
    drains_and_leaves,
];

pub(super) fn decide(case: &Case<'_>) -> Option<RuleResult> {
    let requests = &case.seen.heal.requests;
    if requests.leave.is_none() {
        // Nothing to carry out, but report a notice that is ignored, or a request that is unreadable.
        return requests
            .notice_ignored_because
            .clone()
            .or_else(|| requests.unreadable_leave_request.clone())
            .map(RuleResult::Note);
    }
    let rules = if case.role == Role::Agent { AGENT } else { SERVER };
    rules.iter().find_map(|rule| rule(case))
}

/// Asks another server whether this one was removed during a shutdown. k3s exits when its member is removed, and
/// systemd restarts nothing in a shutdown, so locally that looks like a manual stop.
pub(super) fn confirms_removal_in_shutdown(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    let request = seen.heal.requests.leave.as_ref()?;
    if !case.is_server() || !seen.k3s.stopped_by_hand || !request.unattended {
        return None;
    }

    let server = seen.find_join_server(certificate)?;
    finishes_if_removed(case).or_else(|| {
        let detail = format!("this server leaves ({}), and its k3s has stopped", reason(case));
        let why =
            Why::new(Rule::LeavingWaits, detail, "another server must confirm that its member is removed");
        RuleResult::plan(acts(Phase::Degraded, why, [ask_members(server, certificate)], WAITING_TICK))
    })
}

fn reason<'a>(case: &Case<'a>) -> &'a str {
    case.seen.heal.requests.leave.as_ref().map_or("", |request| &request.reason)
}

/// Stops k3s, and moves its data aside.
fn discard(case: &Case<'_>, reason: String) -> Option<RuleResult> {
    RuleResult::plan(plan_discard_data(&case.seen.record, Rule::Leaving, reason, MOVED_ASIDE))
}

fn is_drained(case: &Case<'_>) -> bool {
    case.seen.heal.drained.as_ref() == Some(&case.seen.node.name)
}

/// The act for a remedy, unless this machine is still being drained, because a second drain would be refused.
fn act_unless_draining(case: &Case<'_>, remedy: Remedy, why: &Why) -> Option<Act> {
    let is_idle = case.seen.heal.draining.as_ref() != Some(&case.seen.node.name);
    is_idle.then(|| Act::Heal { remedy, why: why.clone() })
}

/// If Kubernetes does not answer, the agent retries for a while and then leaves anyway. Its pods move once it
/// counts as dead.
fn waits_for_a_server(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    if is_drained(case) || !seen.k3s.ready.is_unknown() {
        return None;
    }
    let unanswered_for = seen.age(seen.heal.since.own_node_unreadable);
    if unanswered_for >= SERVER_ANSWER_TIMEOUT {
        return None;
    }
    let time_left = SERVER_ANSWER_TIMEOUT - unanswered_for;
    let detail = format!("this agent leaves ({}), and no server answers for its Node", reason(case));
    let next =
        format!("it retries for {} s more; then it leaves without moving its pods", time_left.as_secs() + 1);
    RuleResult::plan(waits(Phase::Degraded, Why::new(Rule::Leaving, detail, next), FAST_TICK))
}

fn drains_agent(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    if is_drained(case) || seen.k3s.ready.yes().is_none() {
        return None;
    }
    let detail = format!("this agent leaves: {}", reason(case));
    let why = Why::new(Rule::Leaving, detail, "its pods move away, then k3s is stopped here");
    let remedy = Remedy::DrainSelf { name: seen.node.name.clone() };
    let steps = act_unless_draining(case, remedy, &why);
    RuleResult::plan(acts(Phase::Degraded, why, steps, WAITING_TICK))
}

fn waits_for_features(case: &Case<'_>, checkpoint: Checkpoint) -> Option<RuleResult> {
    features::find_wait_at_checkpoint(case.seen, checkpoint).map(RuleResult::Plan)
}

fn finishes_leaving(case: &Case<'_>) -> Option<RuleResult> {
    discard(case, format!("this agent leaves: {}", reason(case)))
}

/// With an external database, all servers derive the member list from the same Nodes, so no other server is asked.
fn is_own_list_enough(case: &Case<'_>) -> bool {
    case.seen.datastore() == Datastore::Database
}

fn finishes_if_removed(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    let members = if is_own_list_enough(case) {
        seen.k3s.members.yes()?
    } else {
        // An older list may be from before this server joined.
        if seen.find_join_server(case.certificate).is_none() || !seen.members_are_fresh {
            return None;
        }
        // A list without any voter proves nothing.
        seen.members.yes().filter(|members| quorum::voters(members).next().is_some())?
    };
    if quorum::has_member(members, &seen.node.name) {
        return None;
    }
    discard(case, format!("this server has left: {}", reason(case)))
}

/// This server's entry in another server's list, while its own API gives no answer.
fn listed_elsewhere<'a>(case: &Case<'a>) -> Option<&'a MemberSeen> {
    let seen = case.seen;
    if seen.k3s.members.yes().is_some() {
        return None;
    }
    seen.members.yes()?.iter().find(|member| member.node == seen.node.name)
}

/// Leaves at once after a change of address, because the member cannot come back. The cluster removes the member
/// when this machine reports that it has no data.
fn finishes_if_address_changed(case: &Case<'_>) -> Option<RuleResult> {
    let listed_address = listed_elsewhere(case)?.address?;
    if listed_address == case.seen.node.address {
        return None;
    }
    discard(case, format!("this server leaves, and its address changed: {}", reason(case)))
}

/// A server leaves through its own API, so k3s must start first. With only a note, the usual rules start k3s, and
/// other servers may leave meanwhile.
fn starts_k3s_first(case: &Case<'_>) -> Option<RuleResult> {
    let next = "k3s is started here first; its etcd member is removed when it is ready";
    if listed_elsewhere(case).is_some() { waits_to_leave(case, next.to_owned()) } else { None }
}

fn waits_to_leave(case: &Case<'_>, next: String) -> Option<RuleResult> {
    let kind = if case.is_server() { "server" } else { "agent" };
    RuleResult::note(Why::new(Rule::LeavingWaits, format!("this {kind} leaves: {}", reason(case)), next))
}

/// Waits while no member list can be read. k3s keeps running, because the quorum may need this member.
fn waits_for_member_list(case: &Case<'_>) -> Option<RuleResult> {
    if case.seen.k3s.members.yes().is_some() {
        return None;
    }
    let next = if is_own_list_enough(case) {
        "continues when k3s is ready here. Or power the machine off: it is then replaced"
    } else if case.seen.find_join_server(case.certificate).is_none() {
        "continues when a running server can confirm whether this member was removed"
    } else {
        return None;
    };
    waits_to_leave(case, next.to_owned())
}

fn asks_whether_it_was_removed(case: &Case<'_>) -> Option<RuleResult> {
    if case.seen.k3s.members.yes().is_some() {
        return None;
    }
    let server = case.seen.find_join_server(case.certificate)?;
    let detail = "asking another server whether this member was removed";
    let why = Why::new(Rule::Leaving, detail, "then k3s is stopped here");
    RuleResult::plan(acts(Phase::Degraded, why, vec![ask_members(server, case.certificate)], FAST_TICK))
}

/// Asks another server to confirm that this one is no member. Its own list is not enough, because it may be stale.
fn confirms_absence_from_own_list(case: &Case<'_>) -> Option<RuleResult> {
    let own_list = case.seen.k3s.members.yes()?;
    if quorum::has_member(own_list, &case.seen.node.name) {
        return None;
    }
    let ask =
        case.seen.find_join_server(case.certificate).map(|server| ask_members(server, case.certificate));
    let detail = "it is no longer in its own member list";
    let why = Why::new(Rule::Leaving, detail, "another server confirms it");
    RuleResult::plan(acts(Phase::Degraded, why, ask, FAST_TICK))
}

/// Keeps this server a member if all servers are being terminated, and its autoscaling group may still keep it.
fn stays_if_all_servers_leave(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    let is_deleting = seen.heal.node(&seen.node.name).is_some_and(|node| node.deleting);
    let has_staying_server = hand_over::list_staying_servers(seen).next().is_some();
    if is_deleting || !hand_over::is_unattended(seen) || has_staying_server {
        return None;
    }
    super::group::find_objection(seen).map(RuleResult::Note)
}

/// Waits while admission forbids leaving. Alerts the operator if the hazard is certain, and will not pass by itself.
fn waits_for_admission(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    let Refusal { hazard: cause, why } = admit_now(seen, leave_operation(seen)).err()?;
    let is_lasting = matches!(cause, Hazard::Needed | Hazard::KeysDiffer | Hazard::Budget);
    // Even such a hazard may report that it is only a wait, as when pods still have time to move.
    let is_only_a_wait = why.rule == Rule::LeavingWaits;
    let needs_operator = is_lasting && !is_only_a_wait && !hazard(seen, cause).is_unknown();
    if !needs_operator {
        return waits_to_leave(case, why.next.into_owned());
    }
    let detail = format!("asked to leave ({}), but {}", reason(case), why.detail);
    let cancel_advice =
        if hand_over::is_unattended(seen) { "" } else { ". To take the request back: muster leave --cancel" };
    let next = format!("it remains a member; {}{cancel_advice}", why.next);
    RuleResult::note(Why::new(Rule::LeaveRefused, detail, next))
}

/// Removes this server's member directly, where the deletion of its Node would be too slow or wrong.
fn resigns_its_vote(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    if seen.datastore() != Datastore::Etcd {
        return None;
    }

    let is_deleting = seen.heal.node(&seen.node.name).is_some_and(|node| node.deleting);
    let request = seen.heal.requests.leave.as_ref()?;
    let next = if is_deleting && request.unattended {
        // k3s's controller removes the member of a deleted Node, but needs a minute to fail over if it ran on a
        // server that has just left.
        "its member is removed, then k3s is stopped here"
    } else if hand_over::may_return(seen) && !hand_over::has_other_possible_server(seen) {
        "its member is removed; its Node stays, because the whole cluster powers off"
    } else if hand_over::may_return(seen) && seen.heal.instances.own.is_some() && is_drained(case) {
        "its member is removed; its Node stays until the cloud confirms that the machine is gone"
    } else if hand_over::is_short_of_time(seen) && !is_drained(case) {
        // Deleting the Node would free the volumes of pods that still run.
        "its member is removed before its pods have moved, because the machine will be terminated soon"
    } else {
        return None;
    };

    let why = Why::new(Rule::Leaving, format!("this server leaves: {}", reason(case)), next);
    let resign = Act::Heal { remedy: Remedy::Resign { name: seen.node.name.clone() }, why: why.clone() };
    let ask = seen.find_join_server(certificate).map(|server| ask_members(server, certificate));
    RuleResult::plan(acts(Phase::Degraded, why, ask.into_iter().chain([resign]), WAITING_TICK))
}

/// The ordinary way out: drains this server, and has its member removed.
fn drains_and_leaves(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, certificate, .. } = *case;
    let detail = format!("this server leaves: {}", reason(case));
    let next = "its pods move away, its member is removed, then k3s is stopped here";
    let why = Why::new(Rule::Leaving, detail, next);
    let own_node = seen.heal.node(&seen.node.name);
    let stuck = own_node.is_some_and(|node| seen.heal.deleting_for(node, seen.now) >= heal::REMOVAL_TIMEOUT);
    let remedy = Remedy::Leave { name: seen.node.name.clone(), stuck };
    let ask = seen.find_join_server(certificate).map(|server| ask_members(server, certificate));
    let steps = act_unless_draining(case, remedy, &why).into_iter().chain(ask);
    // The phase is not `Serving`, so that the others see why this Node is cordoned.
    RuleResult::plan(acts(Phase::Degraded, why, steps, WAITING_TICK))
}
