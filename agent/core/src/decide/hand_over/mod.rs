//! The hand-over: a successor votes before a departing server leaves.
//!
//! ```text
//!  departing server                 healer                      spare
//!  claims its departure  ------->   orders a successor  ----->  joins as a server
//!  keeps serving and healing                                    votes
//!  leaves, once enough servers stay  <------------------------------+
//! ```
//!
//! Nothing is stored: each machine derives its next step from the claims. The healer is the server that manages
//! membership. This file has the departing server's side, and `heal/succession.rs` the healer's.
//!
//! A departure is *unattended* if a termination or a power-off causes it. It then has a deadline, unless a scaling
//! group's lifecycle hook *holds* the machine, which delays the termination.

pub mod pods;
mod timer;

use std::time::Duration;

use super::admission::admit_now;
use super::count_wanted_servers;
use super::observed::Observed;
use super::rules::{Case, RuleResult};
use crate::config::{HealingMode, Settings};
use crate::decide::admission::Operation;
use crate::gossip::{Claim, Departure, Role, WantedRole};
use crate::types::{Datastore, Phase, Rule, Why, format_duration};

pub use timer::{DepartureTimer, HOOK_PERIOD};

/// The time that several servers need to leave one at a time, if they must first wait for a join to finish.
const REMOVAL_RESERVE: Duration = Duration::from_secs(45);
/// The time that is kept for a final backup while the only successor still joins.
const BACKUP_RESERVE: Duration = Duration::from_secs(25);
/// How long a successor may be missing from gossip, as during a restart of its Muster. A server with a deadline also
/// waits this long after its departure begins, because the machines of a whole cluster do not power off at once.
const SUCCESSOR_GRACE: Duration = Duration::from_secs(15);
/// How long a group may take to replace a successor that has failed.
const RELAUNCH_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// This machine's departure, as it publishes it.
pub(crate) fn claim_departure(seen: &Observed, settings: &Settings) -> Option<Departure> {
    let requests = &seen.heal.requests;

    match &requests.leave {
        Some(leave) if leave.unattended && is_overdue(seen, settings) => Some(Departure::Overdue),
        Some(leave) if leave.unattended => Some(Departure::Ending),
        _ if requests.notice.is_some() => Some(Departure::Ending),
        Some(_) => Some(Departure::Requested),
        None => None,
    }
}

/// Whether the machine is terminated so soon that it must leave without a successor and without a drain.
pub(super) fn is_short_of_time(seen: &Observed) -> bool {
    seen.heal.since.departure.time_left(seen.now).is_some_and(|left| left <= REMOVAL_RESERVE)
}

/// Whether the time for a hand-over is up. A held server waits even for a late successor, until its time runs out.
fn is_overdue(seen: &Observed, settings: &Settings) -> bool {
    is_short_of_time(seen)
        || (!seen.heal.since.departure.is_held_by_hook && is_successor_late(seen, settings))
}

fn is_successor_late(seen: &Observed, settings: &Settings) -> bool {
    // Allow for two promotions, because the first spare may fail.
    seen.age(seen.heal.since.departure.began_at)
        >= (settings.healing.drain + settings.healing.promotion_timeout) * 2
}

/// Whether this server or another one powers off, or has a termination notice from its cloud.
pub(super) fn is_any_server_ending(seen: &Observed) -> bool {
    let is_ending =
        |claim: &Claim| claim.departure.is_some_and(|departure| departure != Departure::Requested);

    is_unattended(seen) || seen.heal.requests.notice.is_some() || seen.other_servers().any(is_ending)
}

/// How much longer this machine waits before it leaves in any case.
fn describe_time_left(seen: &Observed) -> String {
    let left = seen.heal.since.departure.time_left(seen.now).unwrap_or_default();
    // Whole minutes, because each change of the text is gossiped.
    format_duration(left.saturating_sub(REMOVAL_RESERVE).as_secs().div_ceil(60) * 60)
}

/// The other servers that serve and will stay.
pub(super) fn list_staying_servers(seen: &Observed) -> impl Iterator<Item = &Claim> {
    seen.other_servers().filter(|claim| claim.serves() && !claim.is_departing())
}

/// A spare, or a machine that still joins and may become a server.
fn find_successor(seen: &Observed) -> Option<&Claim> {
    let is_joining = |claim: &Claim| claim.phase == Phase::Joining && claim.may_become_server();

    seen.live_members().find(|claim| claim.is_spare() || is_joining(claim))
}

/// A machine that should be a serving server, but is not: its promotion has failed, or its host is unfit. A machine
/// that `balances` is only a load balancer, and runs no k3s.
fn find_failed_successor(seen: &Observed) -> Option<&Claim> {
    let wants_to_be_server = |claim: &Claim| matches!(claim.wants, WantedRole::Auto | WantedRole::Server);
    let mut non_servers = seen.live_members().filter(|claim| claim.role != Role::Server || !claim.serves());

    non_servers.find(|claim| wants_to_be_server(claim) && !claim.balances && !claim.is_departing())
}

/// Whether another live machine could become a server, and so keep the cluster running.
pub(super) fn has_other_possible_server(seen: &Observed) -> bool {
    seen.live_members().any(|claim| claim.may_become_server())
}

/// Whether this machine powers off without a notice, so that it may be switched on again.
pub(super) fn may_return(seen: &Observed) -> bool {
    is_unattended(seen) && seen.heal.requests.notice.is_none()
}

/// Whether this machine leaves because it is terminated or powers off, and not at an operator's request.
pub(super) fn is_unattended(seen: &Observed) -> bool {
    seen.heal.requests.leave.as_ref().is_some_and(|leave| leave.unattended)
}

/// Keeps a departing server in the cluster until its successor votes.
pub(super) fn waits_for_successor(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    let reason = &seen.heal.requests.leave.as_ref()?.reason;
    if seen.heal.node(&seen.node.name).is_some_and(|node| node.deleting) {
        return None;
    }

    if expects_successor(case) {
        if let Some(why) = report_failed_successor(case, reason) {
            return RuleResult::note(why);
        }

        let staying = list_staying_servers(seen).count();
        let detail = format!("this server leaves: {reason}");
        let next = format!(
            "it stays in etcd until its replacement is a voting member; without it, {staying} of {} servers would remain",
            count_wanted_servers(seen, case.settings)
        );
        return RuleResult::note(Why::new(Rule::LeavingWaits, detail, next));
    }

    // If no server stays, the cluster survives only in a final backup or on the servers' disks. So without backups
    // this server remains a member, and keeps its data.
    let holds_last_copies = list_staying_servers(seen).next().is_none()
        && seen.datastore() == Datastore::Etcd
        && (case.settings.backups.store.is_none() || !case.settings.backups.on);
    if is_unattended(seen) && holds_last_copies {
        let detail = format!("asked to leave ({reason}), but no working server would remain");
        let next = "it remains a member and keeps its data. Start another machine to take the cluster over";
        return RuleResult::note(Why::new(Rule::LeaveRefused, detail, next));
    }

    None
}

/// Alerts the operator while a lifecycle hook holds this server, and its intended successor is not a server.
fn report_failed_successor(case: &Case<'_>, reason: &str) -> Option<Why> {
    let Case { seen, settings, .. } = *case;
    let timer = &seen.heal.since.departure;
    let is_hopeless =
        find_successor(seen).is_none() && seen.age(timer.began_at) >= settings.healing.promotion_timeout;
    let has_failed = is_hopeless || is_successor_late(seen, settings);
    if !timer.is_held_by_hook || !has_failed {
        return None;
    }

    let name = &find_failed_successor(seen)?.name;
    let detail = format!("asked to leave ({reason}), but {name} has not become a server in its place");
    let next = format!(
        "it stays in etcd for up to {}. Run muster why on {name}, and stop the group's refresh",
        describe_time_left(seen)
    );
    Some(Why::new(Rule::LeaveRefused, detail, next))
}

/// Whether it is still worth waiting for a successor.
fn expects_successor(case: &Case<'_>) -> bool {
    let Case { seen, settings, .. } = *case;
    let timer = &seen.heal.since.departure;

    let joined_servers = list_staying_servers(seen).filter(|claim| claim.phase != Phase::Joining).count();
    if joined_servers >= count_wanted_servers(seen, settings) || !can_promote(case) {
        return false;
    }

    let is_successor_in_sight = timer.successor_seen_at.is_some_and(|at| seen.age(at) < SUCCESSOR_GRACE);
    if is_overdue(seen, settings) {
        // Keep waiting only if no other server stays, so that the successor is the cluster's last chance.
        let has_time = timer.time_left(seen.now).is_some_and(|left| left > BACKUP_RESERVE);
        return is_successor_in_sight && has_time && list_staying_servers(seen).next().is_none();
    }

    // The scaling group may replace a failed successor with a new machine, and a held server can wait for that.
    let had_unfit_successor = timer.unfit_successor_seen_at.is_some_and(|at| seen.age(at) < RELAUNCH_TIMEOUT);
    let may_be_relaunched = had_unfit_successor || find_failed_successor(seen).is_some();
    if timer.is_held_by_hook && is_unattended(seen) && may_be_relaunched {
        return true;
    }

    // Only a server without a deadline has the time to wait for a new machine to boot.
    let patience =
        if timer.deadline.is_some() { SUCCESSOR_GRACE } else { settings.healing.promotion_timeout };
    is_successor_in_sight || (is_unattended(seen) && seen.age(timer.began_at) < patience)
}

/// Whether the healer orders successors.
fn can_promote(case: &Case<'_>) -> bool {
    case.settings.healing.mode != HealingMode::Off
        && admit_now(case.seen, replacement_operation(case.seen)).is_ok()
}

/// The operation under which a server's replacement is admitted. Unlike `Heal`, `HandOver` runs while Muster is paused.
pub(in crate::decide) fn replacement_operation(seen: &Observed) -> Operation {
    if is_any_server_ending(seen) { Operation::HandOver } else { Operation::Heal }
}

#[cfg(test)]
mod tests;
