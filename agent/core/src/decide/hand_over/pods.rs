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
/// A server whose successor has not come begins to move its pods when this time is left.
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

    let consequence = format!("it waits for up to {}", describe_time_left(seen));
    // `find_blocked_pods` covers only data that is certainly here. Data that may be here is a reason to wait, too.
    find_blocked_pods(seen)
        .or_else(|| features::object_to_termination(seen, &consequence).map(Objection::into_why))
}

/// Why pods cannot move: this machine has the only copy of their data, no API answers, or the drain is blocked.
fn find_blocked_pods(seen: &Observed) -> Option<Why> {
    let time_left_text = describe_time_left(seen);
    let consequence = format!("it waits for up to {time_left_text}");
    if let Some(Objection::HasData(why)) = features::object_to_termination(seen, &consequence) {
        return Some(why);
    }

    let awaits_api = seen.heal.since.own_node_unreadable.is_some_and(|since| seen.age(since) < API_TIMEOUT);
    let is_drained = seen.heal.drained.as_ref() == Some(&seen.node.name);
    if awaits_api && !seen.record.is_member_server() && !is_drained {
        let cause = "no server answers, so its pods cannot move";
        return Some(Why::new(Rule::LeavingWaits, cause, format!("{cause}. It retries for up to 10 min")));
    }

    let cause = &seen.heal.held_drains.get(&seen.node.name)?.cause;
    if seen.age(seen.heal.since.departure.began_at) < OPERATOR_ALERT_DELAY {
        return Some(Why::new(
            Rule::LeavingWaits,
            cause.clone(),
            format!("{cause}. It waits for up to {time_left_text}"),
        ));
    }

    let name = &seen.node.name;
    let next = format!(
        "it waits for up to {time_left_text}. To end its pods now: muster remove {name} --ignore-budgets"
    );
    Some(Why::new(Rule::LeaveRefused, cause.clone(), next))
}

/// Drains a machine that waits to leave, and retries while pods block the drain. A server with a deadline begins
/// before its successor votes, because no time may be left afterwards.
pub(in crate::decide) fn drain_while_waiting(seen: &Observed, plan: &mut Plan) {
    let Some(leave) = &seen.heal.requests.leave else { return };
    plan.wake = plan.wake.min(WAITING_TICK);

    let name = &seen.node.name;
    let has_begun = seen.heal.draining.is_some() || seen.heal.drained.as_ref() == Some(name);
    let is_own_node_readable = seen.k3s.ready.yes().is_some();
    if has_begun || !is_unattended(seen) || !is_own_node_readable {
        return;
    }

    let is_server_with_deadline =
        seen.record.is_member_server() && seen.heal.since.departure.deadline.is_some();
    let time_left = seen.heal.since.departure.time_left(seen.now);
    let is_late = can_wait(seen) && time_left.is_some_and(|left| left <= DRAIN_RESERVE);
    let has_blocked_pods = can_wait(seen) && find_blocked_pods(seen).is_some();
    let must_drain_early = is_server_with_deadline && has_other_possible_server(seen);
    if must_drain_early || is_late || has_blocked_pods {
        let why =
            Why::new(Rule::Leaving, format!("this machine leaves: {}", leave.reason), "its pods move away");
        plan.acts.push(Act::Heal { remedy: Remedy::DrainSelf { name: name.clone() }, why });
    }
}
