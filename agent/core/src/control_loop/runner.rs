//! Runs the steps (`Act`) of a plan, both the core's and the features'. Before each step, its guard checks the
//! preconditions on fresh facts, and admission checks that no other operation or hazard forbids it.

use super::world::World;
use crate::decide::admission::admit_act;
use crate::decide::guard;
use crate::decide::{Act, Attempt, Observed, Outcome, Plan};
use crate::ledger::Record;
use crate::types::{Rule, Why};

/// Takes the steps of a plan in order. A failure is added to the plan's reasons, and skips the steps that depend
/// on it: k3s must not start without its configuration. Returns the outcomes of finished background jobs, then
/// those of this tick's steps.
pub(super) async fn run_steps<W: World>(
    world: &mut W,
    seen: &Observed,
    plan: &mut Plan,
) -> Vec<(Act, Outcome)> {
    let mut step_outcomes = Vec::new();
    let mut failed_steps: Vec<Act> = Vec::new();
    world.retries().forget_old(seen.now);
    for act in std::mem::take(&mut plan.acts) {
        if failed_steps.iter().any(|earlier| depends_on(&act, earlier)) {
            continue;
        }

        // Skip a feature's step while its background job runs, or its backoff lasts. Later steps still run.
        if let Some(attempt) = find_last_attempt(world, &act)
            && !attempt.may_retry(seen.now)
        {
            let Some(cause) = &attempt.failure else { continue };
            report_failure(plan, &act, cause);
            // During the backoff, repeat the last failure as the outcome, because the step has still not worked.
            if !attempt.is_running() {
                step_outcomes.push((act, Outcome::Failed(cause.clone())));
            }
            continue;
        }

        let newest_record = plan.commit.as_deref().unwrap_or(&seen.record);
        let outcome = run_step(world, seen, newest_record, &act).await;
        if let Some(cause) = outcome.failure() {
            report_failure(plan, &act, cause);
            failed_steps.push(act.clone());
        } else if let Some(Attempt { failure: Some(cause), .. }) = find_last_attempt(world, &act) {
            // This attempt has not succeeded yet, so the previous attempt's failure is still reported.
            report_failure(plan, &act, cause);
        }
        step_outcomes.push((act, outcome));
    }

    prepend_ended_jobs(world, step_outcomes)
}

/// Puts the outcomes of the background jobs that have ended since the last tick before those of this tick's steps.
fn prepend_ended_jobs<W: World>(world: &mut W, step_outcomes: Vec<(Act, Outcome)>) -> Vec<(Act, Outcome)> {
    let mut outcomes = Vec::new();
    for (step, outcome) in world.retries().take_ended_jobs() {
        let result = (Act::Feature(step), outcome);
        // A job that has just failed is in backoff, so `step_outcomes` may have its failure already.
        if !step_outcomes.contains(&result) {
            outcomes.push(result);
        }
    }
    outcomes.extend(step_outcomes);
    outcomes
}

fn report_failure(plan: &mut Plan, act: &Act, cause: &str) {
    // If a feature already reports this cause, its advice is better than the generic one below.
    if matches!(act, Act::Feature(_)) && plan.why.iter().any(|why| why.detail.contains(cause)) {
        return;
    }
    // A critical failure goes first, because the first reason is shown as what blocks this machine.
    let place = if act.is_on_critical_path() { 0 } else { plan.why.len() };
    let advice = "tried again";
    plan.why.insert(place, Why::new(rule_of(act), cause.to_owned(), advice));
}

/// Whether `act` is skipped after `earlier` has failed. A feature's failure skips only the steps of that feature.
/// A failure of the core skips every later step of the core, and the features' steps that need the core.
fn depends_on(act: &Act, earlier: &Act) -> bool {
    match (act, earlier) {
        (Act::Feature(step), Act::Feature(earlier)) => step.feature == earlier.feature,
        (_, Act::Feature(_)) => false,
        // The core's steps are on the critical path, and so are the features' steps that need them.
        _ => act.is_on_critical_path(),
    }
}

fn find_last_attempt<'a, W: World>(world: &'a mut W, act: &Act) -> Option<&'a Attempt> {
    let Act::Feature(step) = act else { return None };
    world.retries().find(step)
}

async fn run_step<W: World>(world: &mut W, seen: &Observed, record: &Record, act: &Act) -> Outcome {
    let facts = world.answer(&guard::list_questions(act), seen).await;
    if let Err(refusal) = guard::confirm_step(act, record, &facts) {
        return Outcome::Refused(refusal.to_string());
    }
    let admitted = match admit_act(seen, act) {
        Ok(admitted) => admitted,
        Err(refusal) => return Outcome::Refused(refusal.why.detail.into_owned()),
    };

    let outcome = world.perform(admitted, seen).await;
    if let Act::Feature(step) = act {
        world.retries().record_outcome(step, &outcome, seen.now);
    }
    outcome
}

/// The rule name under which a failed step is reported.
fn rule_of(act: &Act) -> Rule {
    match act {
        Act::PrepareHost => Rule::HostPreparationFailed,
        Act::Feature(step) => step.declare().failure,
        Act::FetchK3s => Rule::K3sUnavailable,
        Act::Check { .. } => Rule::FounderUnproven,
        Act::AskMembers { .. } => Rule::MembersUnknown,
        Act::Configure { .. } => Rule::K3sConfigurationFailed,
        Act::Start { .. } | Act::Stop { .. } | Act::Enable { .. } | Act::PromoteLearner { .. } => {
            Rule::K3sStartFailed
        }
        Act::ResetEtcd { .. } => Rule::RecoveryResetFailed,
        Act::Restore { .. } | Act::Seal { .. } => Rule::RestoreFailed,
        Act::Discard { .. } => Rule::DiscardFailed,
        Act::RemoveNode { .. } => Rule::NodeRemovalRefused,
        Act::Retire { .. } => Rule::ChangingRole,
        Act::Restart { .. } => Rule::K3sRestartWaits,
        Act::StopForDrill { .. } => Rule::DrillRefused,
        Act::HoldDatabase { .. } | Act::FreeDatabase => Rule::DatastoreFounder,
        Act::Halt => Rule::DatastoreReplaced,
        Act::RaiseDatabase => Rule::DatastoreRestored,
        Act::Adopt { .. } | Act::StopInTurn { .. } => Rule::Adopting,
        Act::Mark | Act::RecordInstance { .. } => Rule::MarkFailed,
        Act::Heal { .. } | Act::Repair { .. } => Rule::RemedyFailed,
    }
}
