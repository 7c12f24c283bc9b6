//! A machine that is being terminated waits for its pods for as long as its lifecycle hook or termination notice
//! allows: for their disruption budgets, grace periods and local volumes. Meanwhile a server remains an etcd voter
//! next to its successor, because k3s and its kubelet stop when its member is removed.

use std::time::Duration;

use super::{describe_time_left, has_other_possible_server, is_short_of_time, is_unattended};
use crate::decide::features;
use crate::decide::heal::Remedy;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan, WAITING_TICK};
use crate::feature::Objection;
use crate::gossip::{Claim, Role};
use crate::types::{Rule, Why};

/// After this time, pods that cannot move need a person. Until then, their replicas may just be starting.
const OPERATOR_ALERT_DELAY: Duration = Duration::from_secs(600);
/// A machine that waits for its pods, server or agent, begins its drain at the latest when this much time is left.
const DRAIN_RESERVE: Duration = Duration::from_secs(600);
/// How long an agent waits for an API that does not answer. By then, Kubernetes has evicted its pods anyway.
const API_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an unreachable server is still assumed to keep the cluster running.
const SILENCE_LIMIT: Duration = Duration::from_secs(120);
/// How long a Muster that has just started needs to hear the others.
const FIRST_CONTACT: Duration = Duration::from_secs(30);

/// Whether this machine is being terminated, and can still wait for its pods.
pub fn can_wait(seen: &Observed) -> bool {
    let requests = &seen.heal.requests;
    let must_respect_budgets =
        requests.leave.as_ref().is_some_and(|leave| leave.unattended && !leave.ignores_budgets);
    // Only a cloud's notice gives time to wait. Once the machine powers off, the kubelet stops all pods itself.
    let has_time =
        requests.notice.is_some() && !seen.heal.since.departure.is_powering_off && !is_short_of_time(seen);
    let is_node_being_deleted = seen.heal.node(&seen.node.name).is_some_and(|node| node.deleting);

    must_respect_budgets
        && seen.record.is_member()
        && has_time
        && !is_node_being_deleted
        && may_cluster_outlive_this_machine(seen)
}

/// Whether the cluster may outlive this machine. If it does not, the pods have nowhere to go. A short gap in
/// gossip does not prove that the other servers are gone.
fn may_cluster_outlive_this_machine(seen: &Observed) -> bool {
    let may_stay = |(claim, is_live): (&Claim, bool)| {
        let was_just_heard = is_live || seen.age(seen.silent_since(claim)) < SILENCE_LIMIT;
        claim.role == Role::Server && !claim.is_departing() && was_just_heard
    };
    let has_yet_to_hear_peers =
        seen.age(seen.watch.muster_started_at) < FIRST_CONTACT && seen.live().next().is_none();

    has_yet_to_hear_peers || has_other_possible_server(seen) || seen.claims().any(may_stay)
}

/// Why a machine that is being terminated does not leave the cluster yet.
pub(in crate::decide) fn find_reason_to_wait(seen: &Observed) -> Option<Why> {
    if !can_wait(seen) {
        return None;
    }

    // The reasons in order of priority: data that is certainly here, a stuck drain, data that only may be here.
    match find_data_objection(seen) {
        Some(Objection::HasData(why)) => Some(why),
        Some(Objection::MayHaveData(why)) => Some(explain_stuck_drain(seen).unwrap_or(why)),
        None => explain_stuck_drain(seen),
    }
}

/// A feature's objection that this machine has, or may have, the only copy of some data.
fn find_data_objection(seen: &Observed) -> Option<Objection> {
    let consequence = format!("it waits for up to {}", describe_time_left(seen));
    features::object_to_termination(seen, &consequence)
}

/// Why the drain makes no progress: no API answers, or pods block it.
fn explain_stuck_drain(seen: &Observed) -> Option<Why> {
    let awaits_api = seen.heal.since.own_node_unreadable.is_some_and(|since| seen.age(since) < API_TIMEOUT);
    let is_drained = seen.heal.drained.as_ref() == Some(&seen.node.name);
    if awaits_api && !seen.record.is_member_server() && !is_drained {
        let cause = "no server answers, so its pods cannot move";
        return Some(Why::new(Rule::LeavingWaits, cause, format!("{cause}. It retries for up to 10 min")));
    }

    let cause = &seen.heal.held_drains.get(&seen.node.name)?.cause;
    let time_left_text = describe_time_left(seen);
    if seen.age(seen.heal.since.departure.began_at) < OPERATOR_ALERT_DELAY {
        return Some(Why::new(
            Rule::LeavingWaits,
            cause.clone(),
            format!("{cause}. It waits for up to {time_left_text}"),
        ));
    }

    let name = &seen.node.name;
    let next = format!(
        "it waits for up to {time_left_text}. Give the pod a ready replica on another machine. \
         Only if the pod and its data may be lost: muster remove {name} --ignore-budgets"
    );
    Some(Why::new(Rule::LeaveRefused, cause.clone(), next))
}

/// Drains a machine that waits to leave, and retries while pods block the drain.
pub(in crate::decide) fn drain_while_waiting(seen: &Observed, plan: &mut Plan) {
    let Some(leave) = &seen.heal.requests.leave else { return };
    plan.wake = plan.wake.min(WAITING_TICK);

    let name = &seen.node.name;
    let has_begun = seen.heal.draining.is_some() || seen.heal.drained.as_ref() == Some(name);
    // The drain goes through the API and needs this machine's Node. Any known value of the Node's readiness, even
    // `false`, shows that the API answers and that the Node exists.
    let is_own_node_readable = seen.k3s.ready.yes().is_some();
    if has_begun || !is_unattended(seen) || !is_own_node_readable {
        return;
    }

    if should_drain_now(seen) {
        let why =
            Why::new(Rule::Leaving, format!("this machine leaves: {}", leave.reason), "its pods move away");
        plan.acts.push(Act::Heal { remedy: Remedy::DrainSelf { name: name.clone() }, why });
    }
}

/// Whether the drain begins, or is retried, while this machine still waits to leave.
fn should_drain_now(seen: &Observed) -> bool {
    let departure = &seen.heal.since.departure;

    // A server with a deadline begins before its successor votes, because no time may be left afterwards.
    let is_server_with_deadline = seen.record.is_member_server() && departure.deadline.is_some();
    if is_server_with_deadline && has_other_possible_server(seen) {
        return true;
    }

    // The other two triggers apply only to a machine that can wait for its pods.
    if !can_wait(seen) {
        return false;
    }

    // The deadline is near, and the pods need the remaining time to move.
    if departure.time_left(seen.now).is_some_and(|left| left <= DRAIN_RESERVE) {
        return true;
    }

    // Some pods cannot move yet. The drain moves the others meanwhile, and finds out when the block has ended.
    let has_only_copy_of_data = matches!(find_data_objection(seen), Some(Objection::HasData(_)));
    has_only_copy_of_data || explain_stuck_drain(seen).is_some()
}
