//! Issues this machine's receipts: its progress with each order, such as an order to leave.

use super::admission::{self, admit_now, leave_operation};
use super::heal::LeaveRequest;
use super::rules::{Case, RuleResult};
use super::{Act, Observed, Outcome, Plan, Report, leaves};
use crate::config::Settings;
use crate::gossip::Ask;
use crate::ledger::Data;
use crate::types::receipt::{Blocker, Cause, OrderId, OrderKind, Receipt, State};
use crate::types::{Known, Phase, Rule, Why};

/// The rules under which a machine cannot move to another release of k3s.
pub const UPGRADE_FAILURES: [Rule; 4] =
    [Rule::K3sUpgradeRefused, Rule::K3sUpgradeHalted, Rule::K3sUnavailable, Rule::K3sImagesMissing];

/// The receipts of one tick. `warnings` has the problems that were found outside the pure core.
pub fn issue_receipts(
    seen: &Observed,
    settings: &Settings,
    report: &Report,
    warnings: &[Why],
) -> Vec<Receipt> {
    let mut receipts = Vec::from_iter(report_refused_remedy(report));

    if let Some(request) = &seen.heal.requests.leave {
        receipts.push(Receipt::new(request.id(), leave_state(seen, settings, report, request)));
    }
    let reasons = Vec::from_iter(report.plan.why.iter().chain(warnings));
    receipts.extend(seen.features.iter().flat_map(|feature| feature.issue_receipts(seen.view(), &reasons)));
    receipts
}

fn leave_state(seen: &Observed, settings: &Settings, report: &Report, request: &LeaveRequest) -> State {
    let plan = &report.plan;
    let record_after_tick = plan.commit.as_deref().unwrap_or(&seen.record);
    match record_after_tick.data {
        Data::None => return State::Done,
        // Only moving k3s's data aside remains, which needs k3s stopped. But a machine that is shutting down
        // (`unattended`) stops k3s only after this receipt, so waiting for the move would deadlock.
        Data::Discarding { .. } if request.unattended => return State::Done,
        _ => {}
    }

    // etcd has removed this terminating server, and no server is left that could confirm it.
    if super::group::is_removed_with_no_server_left(seen) {
        return State::Done;
    }
    // The last server cannot leave, because no other server could take over. Its final backup only makes it safe to
    // terminate as a member (see `group::may_go`). So refuse the request, rather than keep the requester waiting.
    if super::features::is_cluster_stored_elsewhere(seen) {
        let cause = "it is the last server, and the bucket has its final backup".to_owned();
        return State::Refused(Blocker::new(Cause::Machine, cause));
    }

    let has_failed =
        report.outcomes.iter().any(|(act, outcome)| act.is_on_critical_path() && outcome.failure().is_some());
    if plan.asks == Some(Ask::Leaving) && !has_failed {
        return State::Running;
    }
    State::Waiting(find_leave_blocker(seen, settings).unwrap_or_else(|| describe_other_work(plan)))
}

/// What keeps this member from leaving, according to the rules in `leaves`.
fn find_leave_blocker(seen: &Observed, settings: &Settings) -> Option<Blocker> {
    let Data::Member { role, .. } = seen.record.data else { return None };
    // While k3s is stopped by hand, `by_hand::stays_stopped` decides before `leaves::decide` is asked. The stop is
    // then the real obstacle, and the caller takes it from the plan.
    if seen.k3s.stopped_by_hand {
        return None;
    }
    let certificate = seen.record.certificate.as_ref()?;
    let case = Case { seen, settings, certificate, role };
    // A plan means that the leave proceeds, and a note that it waits.
    let Some(RuleResult::Note(why)) = leaves::decide(&case) else { return None };

    let blocker = match admit_now(seen, leave_operation(seen)) {
        Ok(_) => Blocker::from_reason(Cause::Machine, &why),
        Err(refusal) => match admission::hazard(seen, refusal.hazard) {
            // Admission also refuses if it cannot read whether a hazard is present. Such a hazard is not blamed.
            Known::Unknown(_) => Blocker::from_reason(Cause::Machine, &why),
            Known::Yes(_) | Known::Absent => Blocker::from_hazard(refusal.hazard, &why),
        },
    };
    Some(Blocker { needs_person: why.rule == Rule::LeaveRefused, ..blocker })
}

/// The blocker of last resort: whatever the machine is doing instead of leaving.
fn describe_other_work(plan: &Plan) -> Blocker {
    let cause = if plan.phase == Phase::Parked { Cause::Parked } else { Cause::Machine };
    match plan.why.first() {
        Some(why) => Blocker::from_reason(cause, why),
        None => Blocker::new(cause, format!("this machine is {}", plan.phase)),
    }
}

/// The receipt for a healing step (a remedy) that was refused in this tick.
fn report_refused_remedy(report: &Report) -> Option<Receipt> {
    report.outcomes.iter().find_map(|(act, outcome)| {
        let Act::Heal { remedy, .. } = act else { return None };
        let Outcome::Refused(cause) = outcome else { return None };
        let (machine, _) = remedy.subject();
        let why = Why::new(Rule::RemedyFailed, cause.clone(), "Muster keeps trying");
        let blocker = Blocker::from_reason(Cause::Failed, &why).needing_person();
        Some(Receipt::new(OrderId::new(OrderKind::Heal, machine), State::Waiting(blocker)))
    })
}
