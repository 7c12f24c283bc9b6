//! Guards, admits, performs and retries every step, the kernel's and the features'.

use super::world::World;
use crate::decide::admission::admit_act;
use crate::decide::guard;
use crate::decide::{Act, Observed, Outcome, Plan};
use crate::ledger::Record;
use crate::types::{Rule, Why};

/// Takes the steps of a plan in their order. A failure is added to its reasons, and stops the later steps of the same
/// owner: k3s must not start without its configuration.
pub(super) async fn run_steps<W: World>(
    world: &mut W,
    seen: &Observed,
    plan: &mut Plan,
) -> Vec<(Act, Outcome)> {
    let mut done = Vec::new();
    let mut failed: Vec<Act> = Vec::new();
    for act in std::mem::take(&mut plan.acts) {
        if failed.iter().any(|earlier| depends_on(&act, earlier)) {
            continue;
        }

        let outcome = match find_paused(world, seen, &act) {
            // It stays in the report, and holds nothing up.
            Some(cause) => Outcome::Failed(cause),
            None => {
                let outcome =
                    run_step(world, seen, plan.commit.as_deref().unwrap_or(&seen.record), &act).await;
                if outcome.failure().is_some() {
                    failed.push(act.clone());
                }
                outcome
            }
        };
        if let Some(cause) = outcome.failure() {
            // The first reason says what blocks this machine.
            let place = if act.is_on_kernels_path() { 0 } else { plan.why.len() };
            plan.why.insert(place, Why::new(rule_of(&act), cause.to_owned(), "tried again"));
        }
        done.push((act, outcome));
    }
    done
}

fn depends_on(act: &Act, earlier: &Act) -> bool {
    match (act, earlier) {
        (Act::Feature(step), Act::Feature(earlier)) => step.feature == earlier.feature,
        (_, Act::Feature(_)) => false,
        _ => act.is_on_kernels_path(),
    }
}

fn find_paused<W: World>(world: &mut W, seen: &Observed, act: &Act) -> Option<String> {
    let Act::Feature(step) = act else { return None };
    world.retries().find_paused(step, seen.now).map(str::to_owned)
}

async fn run_step<W: World>(world: &mut W, seen: &Observed, record: &Record, act: &Act) -> Outcome {
    let facts = world.answer(&guard::asks(act), seen).await;
    if let Err(refusal) = guard::holds(act, record, &facts) {
        return Outcome::Refused(refusal.to_string());
    }
    let admitted = match admit_act(seen, act) {
        Ok(admitted) => admitted,
        Err(refusal) => return Outcome::Refused(refusal.why.detail.into_owned()),
    };

    let outcome = world.perform(admitted, seen).await;
    if let (Act::Feature(step), Outcome::Failed(cause)) = (act, &outcome) {
        world.retries().record_failure(step, cause, seen.now);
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
