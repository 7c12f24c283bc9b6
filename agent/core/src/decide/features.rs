//! Calls the hooks of all features (such as backups or reboots), and merges their answers into the core's plan.

use super::observed::Observed;
use super::plan::{Act, Plan, WAITING_TICK, waits};
use crate::config::Settings;
use crate::decide::heal::Advice;
use crate::feature::{Checkpoint, Due, FeatureStep, Guard, HealerPhase, Objection, Situation, Work};
use crate::gossip::Role;
use crate::ledger::Record;
use crate::types::{Hazard, Known, Phase, QueueEntry, Why};

/// Adds the features' work that applies in every phase to the plan, and returns their steps.
pub(super) fn plan(seen: &Observed, settings: &Settings, plan: &mut Plan) -> Vec<FeatureStep> {
    let mut steps = Vec::new();
    for feature in seen.features.iter() {
        // `plan.commit` is the record that this tick will write to the ledger, if it changes.
        let next_record = plan.commit.as_deref().unwrap_or(&seen.record);
        let situation = Situation {
            phase: plan.phase,
            role: plan.role,
            remains_server: next_record.is_member_server(),
            manages_cluster: plan.manages_cluster,
            discarded_by: plan.discarded_by,
            reasons: &plan.why,
        };
        let work = feature.plan(seen.view(), settings, situation);
        steps.extend(merge_work(seen, work, plan));
    }
    steps
}

/// The features' steps while another tool runs k3s: only those that need no guard. The features work on a copy of
/// the plan, so their reasons and saved state are dropped.
pub(super) fn plan_unmanaged(seen: &Observed, settings: &Settings, core_plan: &Plan) -> Vec<FeatureStep> {
    let mut steps = plan(seen, settings, &mut core_plan.clone());
    steps.retain(|step| step.declare().guard == Guard::None);
    steps
}

pub(super) fn plan_while_serving(seen: &Observed, role: Role, plan: &mut Plan) {
    for feature in seen.features.iter() {
        let steps = merge_work(seen, feature.plan_while_serving(seen.view(), role), plan);
        plan.acts.extend(steps.into_iter().map(Act::Feature));
    }
}

/// Merges a feature's reasons, urgency and saved state into the plan, and returns its steps.
fn merge_work(seen: &Observed, work: Work<FeatureStep>, plan: &mut Plan) -> Vec<FeatureStep> {
    plan.why.extend(work.why);
    if work.is_urgent {
        plan.wake = plan.wake.min(WAITING_TICK);
    }
    // A parked machine does not write its ledger.
    if let Some(saved) = work.ledger_change
        && plan.phase != Phase::Parked
    {
        saved.write_to(plan.commit.get_or_insert_with(|| Box::new(Record::clone(&seen.record))));
    }
    work.steps
}

/// The features' actions that wait for this machine's turn.
pub(super) fn list_due_actions(seen: &Observed, role: Role) -> impl Iterator<Item = Due<Act>> {
    let due = seen.features.iter().filter_map(move |feature| feature.find_due(seen.view(), role));
    due.map(|due| due.map_act(Act::Feature))
}

/// The features' cluster-wide operations, such as a rolling reboot, for admission's queue.
pub(super) fn list_planned_operations(seen: &Observed) -> Vec<Known<QueueEntry>> {
    if !seen.record.is_member_server() {
        return Vec::new();
    }
    let answers = seen.features.iter().map(|feature| feature.find_planned(seen.view()));
    answers.filter(|answer| !answer.is_absent()).collect()
}

/// A hazard is absent only if every feature rules it out.
pub(super) fn find_hazard(seen: &Observed, hazard: Hazard) -> Known<Why> {
    let mut answers = seen.features.iter().map(|feature| feature.find_hazard(seen.view(), hazard));
    answers.find(|answer| !answer.is_absent()).unwrap_or(Known::Absent)
}

/// The plan to wait, if a feature stops this machine at this point of its way into or out of the cluster.
pub(super) fn find_wait_at_checkpoint(seen: &Observed, checkpoint: Checkpoint) -> Option<Plan> {
    let hold = seen.features.iter().find_map(|feature| feature.hold(seen.view(), checkpoint))?;
    let mut plan = waits(hold.phase, hold.why, hold.wake);
    plan.why.extend(hold.note);
    plan.acts.extend(hold.step.map(Act::Feature));
    Some(plan)
}

/// A feature's objection to this machine's termination. `consequence` is the text for what happens meanwhile.
pub(super) fn object_to_termination(seen: &Observed, consequence: &str) -> Option<Objection> {
    seen.features.iter().find_map(|feature| feature.object_to_end(seen.view(), consequence))
}

/// Whether a feature has saved every write of the cluster elsewhere, so that even the last server may go.
pub(super) fn is_cluster_stored_elsewhere(seen: &Observed) -> bool {
    seen.features.iter().any(|feature| feature.has_stored_cluster(seen.view()))
}

/// An action that a feature asks of the healer, the server that repairs the cluster.
pub(super) fn advise_healer(seen: &Observed, phase: HealerPhase<'_>) -> Option<Advice> {
    seen.features.iter().find_map(|feature| feature.advise_healer(seen.view(), phase))
}
