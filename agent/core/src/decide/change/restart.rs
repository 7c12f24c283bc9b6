//! Planned restarts: whether one is due on this machine, and whether it may begin now.
//!
//! **Is one due?** Each reason is a function in [`REASONS`]: it checks this machine and may return a [`Due`].
//! A feature adds its own with `find_due`. Nothing else restarts a machine that serves, and nothing else
//! requests the turn. A *hold* is a text that says what a due restart still waits for.
//!
//! **May it begin?** All reasons wait for the same conditions, in [`plan_due_restart`]:
//! - the table in `admission` allows its operation;
//! - a server holds the Lease `kube-system/muster-restart`, which the engine requests while [`wants_turn`] is
//!   true. etcd's leader goes last;
//! - every other server votes and is healthy, so that one failed restart stops the others (see `trial.rs`).
//!   A reason that cannot wait that long has a lower [`RequiredServers`];
//! - the guard of [`Act::Restart`] checks the quorum once more, and connections move away before k3s stops.

use std::borrow::Cow;
use std::time::Duration;

use super::due::{Due, RequiredServers};
use super::rollback::{is_release_rollback_staged, plan_release_rollback, runs_failed_release};
use super::settings::{is_settings_rollback_staged, must_assume_settings_changed, plan_settings_rollback};
use super::trial;
use super::turn_waits::{
    hash_node_id, restarted_within, wait_after_restart, wait_for_agent_slot, wait_for_missing_server,
    wait_for_operator, wait_for_third_server,
};
use crate::decide::admission::{Operation, find_admission_hold, find_wait_before_turn_request};
use crate::decide::facts::Binary;
use crate::decide::heal::Reach;
use crate::decide::heal::quorum::{restart_stops_api, voters};
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan, RepairCause};
use crate::decide::ready::explain_missing_binary;
use crate::decide::{damage, features, shared_settings, take_over};
use crate::founding::Certificate;
use crate::gossip::Role;
use crate::ledger::Data;
use crate::types::{Known, Rule, Why};

type Reason = fn(&Observed, Role) -> Option<Due<Act>>;

/// The core's own reasons for a restart, in display order. Those of the features follow.
const REASONS: &[Reason] =
    &[due_for_expiring_certificates, due_for_damaged_program, due_for_changed_settings];

fn list_due(seen: &Observed, role: Role) -> impl Iterator<Item = Due<Act>> {
    let due = REASONS
        .iter()
        .filter_map(move |reason| reason(seen, role))
        .chain(features::list_due_actions(seen, role));
    // A hold by admission replaces the restart's own hold, which may advise a restart by hand that would do harm.
    due.map(|due| Due { hold: find_wait_before_turn_request(seen, due.operation).or(due.hold), ..due })
}

/// The operations that admission must allow for a restart of k3s now. One restart serves every reason that is due.
pub(in crate::decide) fn operations_of_restart(seen: &Observed, role: Role) -> Vec<Operation> {
    let is_release_rollback = runs_failed_release(seen) && is_release_rollback_staged(seen);
    let is_rollback = is_release_rollback || is_settings_rollback_staged(seen);
    if is_rollback || !seen.is_ready(role) {
        return vec![Operation::Repair];
    }

    // A reason with its own `act`, such as a reboot, performs that act instead of a restart of k3s.
    let restarts = list_due(seen, role).filter(|due| due.act.is_none());
    let operations = Vec::from_iter(restarts.map(|due| due.operation));
    if operations.is_empty() { vec![Operation::Restart] } else { operations }
}

/// Whether a restart is due here that waits only for its turn.
pub fn is_due(seen: &Observed) -> bool {
    let Data::Member { role, .. } = seen.record.data else { return false };
    if seen.record.pending_adoption_step().is_some() {
        return take_over::is_due(seen);
    }
    list_due(seen, role).any(|due| due.hold.is_none())
}

/// Whether this server requests its turn. It does not while it waits for something else, so that it blocks no
/// other server.
pub fn wants_turn(seen: &Observed) -> bool {
    seen.record.is_member_server() && is_due(seen) && !must_restart_last(seen)
}

/// etcd's leader restarts after the others, so that the leadership changes only once.
fn must_restart_last(seen: &Observed) -> bool {
    seen.restart.is_etcd_leader && seen.live().any(|claim| claim.role == Role::Server && claim.restart.due)
}

/// Restarts k3s if that is due and allowed, or reports what it waits for.
pub(in crate::decide) fn plan_due_restart(
    seen: &Observed,
    role: Role,
    certificate: &Certificate,
    plan: &mut Plan,
) {
    plan.why.extend(trial::report_lasting_faults(seen));
    if matches!(seen.k3s.binary, Binary::Failed { .. }) {
        plan.why.extend(explain_missing_binary(seen));
    }

    // A rollback waits for no turn, because the other machines wait for this one to be healthy.
    if runs_failed_release(seen) && is_release_rollback_staged(seen) {
        plan_release_rollback(seen, role, plan);
    } else if is_settings_rollback_staged(seen) {
        plan.acts.extend(plan_settings_rollback(seen, role));
    } else {
        plan_restart_in_turn(seen, role, certificate, plan);
    }
}

/// Restarts once some reason has no hold, and the other servers allow it. Reports every reason that is due.
fn plan_restart_in_turn(seen: &Observed, role: Role, certificate: &Certificate, plan: &mut Plan) {
    // `list_due` has the holds that keep a machine from requesting the turn. The restart itself must also wait
    // for unhealthy machines, so admission is asked again.
    let with_admission =
        |due: Due<Act>| Due { hold: due.hold.or_else(|| find_admission_hold(seen, due.operation)), ..due };
    let reasons: Vec<Due<Act>> = list_due(seen, role).map(with_admission).collect();
    let unheld: Vec<&Due<Act>> = reasons.iter().filter(|due| due.hold.is_none()).collect();

    let server_hold = match unheld.iter().map(|due| due.required_servers).min() {
        Some(required_servers) if role == Role::Server => {
            find_server_hold(seen, certificate, required_servers)
        }
        _ => None,
    };
    if let Some(first) = unheld.first()
        && server_hold.is_none()
    {
        // A restart for another reason must not start a release that is still waiting for something else.
        let starts_staged_release = unheld.iter().any(|due| due.operation == Operation::UpgradeK3s);
        // The first reason decides the act. That is safe with the lowest `required_servers` of all reasons, because
        // only expiring certificates require fewer than all servers, and they come first.
        plan.acts.push(first.act.clone().unwrap_or(Act::Restart { role, next: starts_staged_release }));
    }

    for due in reasons {
        let advice = due.hold.or_else(|| server_hold.clone()).unwrap_or(Cow::Borrowed(due.fix));
        plan.why.push(Why::new(due.rule, due.detail, advice));
    }
}

/// Why this machine's turn to restart has not come, for a restart that has no reason in [`REASONS`].
pub(in crate::decide) fn find_turn_hold(
    seen: &Observed,
    role: Role,
    certificate: &Certificate,
) -> Option<Cow<'static, str>> {
    match role {
        Role::Server => find_server_hold(seen, certificate, RequiredServers::All),
        _ => wait_for_agent_slot(seen.view(), role),
    }
}

/// Why this server may not restart now; `None` if it may.
fn find_server_hold(
    seen: &Observed,
    certificate: &Certificate,
    required_servers: RequiredServers,
) -> Option<Cow<'static, str>> {
    let Known::Yes(members) = &seen.k3s.members else {
        return Some("waits until etcd lists its members".into());
    };
    let unready_member = members
        .iter()
        .filter(|member| member.node != seen.node.name)
        .find(|member| member.learner || !is_ready_server(seen, certificate, &member.node));

    match (required_servers, unready_member) {
        (RequiredServers::All, Some(unready_member)) => {
            return Some(
                format!("waits until {} is a voting etcd member and is ready", unready_member.node).into(),
            );
        }
        (RequiredServers::Majority, Some(_)) if !seen.others_keep_quorum(certificate, members) => {
            return Some("waits until etcd has a quorum without this server".into());
        }
        _ => {}
    }
    if required_servers == RequiredServers::All
        && let Some(hold) = wait_for_third_server(seen)
    {
        return Some(hold);
    }
    if required_servers != RequiredServers::Nobody
        && let Some(hold) = seen.condition.outside_restarts.explain_wait()
    {
        return Some(hold.into());
    }
    if must_restart_last(seen) {
        return Some("waits for the other servers: it leads etcd, and restarts last".into());
    }
    let has_turn = seen.heal.turn.yes().and_then(|holder| holder.until).is_some_and(|until| seen.now < until);
    (!has_turn).then(|| "waits for its turn: one server goes at a time".into())
}

/// Whether the server `name` claims to be ready. The claim may be stale, so a failed probe overrides it. A server that
/// has not been probed passes, because the guard probes again before the restart.
fn is_ready_server(seen: &Observed, certificate: &Certificate, name: &str) -> bool {
    seen.live_in(certificate).any(|claim| {
        let has_probe_failed =
            seen.heal.reach.get(&claim.address).is_some_and(|reach| *reach != Reach::Serves);
        claim.name == name && claim.role == Role::Server && claim.is_ready() && !has_probe_failed
    })
}

/// k3s is Ready with a damaged program, such as `runc`, so pods may not start.
fn due_for_damaged_program(seen: &Observed, role: Role) -> Option<Due<Act>> {
    if !seen.is_ready(role) {
        return None;
    }
    let damaged_file = seen.k3s.damage.files.first()?;
    let detail = damage::describe(damaged_file);
    let fix = "Muster moves it aside, and restarts k3s";
    Some(Due {
        operation: Operation::Restart,
        rule: Rule::FilesDamaged,
        act: Some(Act::Repair {
            role,
            cause: RepairCause::DamagedFiles,
            why: Why::new(Rule::FilesDamaged, detail.clone(), fix),
        }),
        detail,
        fix,
        hold: damage::find_repair_blocker(seen),
        required_servers: RequiredServers::All,
    })
}

const SECONDS_PER_DAY: i64 = 86_400;
/// How many seconds before its certificates expire k3s is restarted. Any restart in their last 120 days
/// renews them, so this gives ordinary restarts a chance and still leaves time for a large cluster.
pub const RENEW_BEFORE: i64 = 30 * SECONDS_PER_DAY;
/// This close to expiry, a server waits only for a majority without itself, not for every other voter.
const RENEW_SOON: i64 = 7 * SECONDS_PER_DAY;
/// This close to expiry, a server waits only for its turn. A few seconds of outage do less harm than expired
/// certificates.
pub(in crate::decide) const RENEW_NOW: i64 = 2 * SECONDS_PER_DAY;
/// Agents are usually created on the same day, so they spread their restarts over this time.
const RENEWAL_SPREAD: i64 = 5 * SECONDS_PER_DAY;

/// The closer the expiry, the fewer conditions the restart waits for.
fn due_for_expiring_certificates(seen: &Observed, role: Role) -> Option<Due<Act>> {
    let secs_left = *seen.restart.certificate_secs_left.yes()?;
    let spread = if role == Role::Agent { hash_node_id(&seen.node.id) % RENEWAL_SPREAD } else { 0 };
    if secs_left > RENEW_BEFORE - spread {
        return None;
    }

    let (operation, required_servers) = if secs_left <= RENEW_NOW {
        (Operation::RenewNow, RequiredServers::Nobody)
    } else if secs_left <= RENEW_SOON {
        (Operation::RenewSoon, RequiredServers::Majority)
    } else {
        (Operation::Restart, RequiredServers::All)
    };
    let days_left = secs_left / SECONDS_PER_DAY;
    let was_restarted_lately = restarted_within(seen.view(), Duration::from_secs(86_400));
    let wait_a_day = "k3s was restarted for it less than a day ago: another restart follows if that does not renew it; \
                      muster doctor";
    Some(Due {
        operation,
        rule: Rule::CertificateRenewal,
        detail: format!("the first of k3s's certificates on this machine expires in {days_left} days"),
        fix: "k3s is restarted, which renews them; pods keep running",
        hold: was_restarted_lately.then_some(wait_a_day.into()),
        required_servers,
        act: None,
    })
}

fn due_for_changed_settings(seen: &Observed, role: Role) -> Option<Due<Act>> {
    let changed_settings = &seen.restart.changed_settings;
    // If the record of the settings that k3s started with is lost, Muster cannot compare, and may assume a change.
    let is_change_assumed = must_assume_settings_changed(seen.view());
    if !is_change_assumed && changed_settings.is_empty() {
        return None;
    }
    let detail = if is_change_assumed {
        "a change waits, and the settings that k3s runs with are unknown".to_owned()
    } else {
        format!("k3s was started before these settings were changed: {}", changed_settings.join(", "))
    };
    Some(Due {
        operation: Operation::Restart,
        rule: Rule::K3sSettingsChanged,
        detail,
        fix: "k3s is restarted, which applies them; pods keep running",
        hold: find_settings_hold(seen, role, is_change_assumed),
        required_servers: RequiredServers::All,
        act: None,
    })
}

/// What a restart for changed settings waits for. That depends on whether the operator has ordered a restart.
fn find_settings_hold(seen: &Observed, role: Role, is_change_assumed: bool) -> Option<Cow<'static, str>> {
    if is_change_assumed && restarted_within(seen.view(), Duration::from_secs(3_600)) {
        let advice =
            "Muster has restarted k3s, and does so again within an hour. Check that the disk can be written";
        return Some(advice.into());
    }
    let stops_api = role == Role::Server && restart_stops_api(voters(seen.own_members()).count());
    let wait_for_slot = || wait_after_restart(seen.view()).or_else(|| wait_for_agent_slot(seen.view(), role));

    // Whoever applies a revision agrees to its restart, but not to an outage for a change that is only assumed.
    let is_needless_outage_possible = is_change_assumed && stops_api;
    if seen.condition.revision.is_restart_ordered && !is_needless_outage_possible {
        return shared_settings::explain_wait_for_server(seen.view(), role).or_else(wait_for_slot);
    }

    // An upgrade waits for the settings, so the operator's order to upgrade also covers this restart.
    let staged_release = seen.restart.release.staged.as_ref();
    let upgrade_order = seen.record.wanted_upgrade().filter(|order| Some(&order.release) == staged_release);
    let is_outage_allowed = upgrade_order.is_some_and(|order| order.outage);
    if stops_api && !is_outage_allowed {
        let by_hand = "to apply them: systemctl restart k3s. The API is down for a few seconds then, so Muster leaves it to you";
        return wait_for_missing_server(seen.view()).or(Some(by_hand.into()));
    }
    if role == Role::Server && upgrade_order.is_none() {
        return wait_for_operator(seen.view()).or_else(wait_for_slot);
    }
    wait_for_slot()
}

#[cfg(test)]
mod tests;
