//! The only loop: observe, decide, write the ledger, publish, act, report. It wakes on a change or at the
//! plan's deadline.
//!
//! Safety depends on writing before publishing: a claim is built from the record that [`World::commit`]
//! returned, never from the one that was planned.

mod claim;
mod remedy;
mod revisions;

use std::time::Duration;

pub use crate::decide::{Outcome, Report, Waits};
pub use claim::{OwnFacts, build_claim};
pub use remedy::{ClusterOps, DrainFor, EtcdMember, NodeChange, carry_out};
pub use revisions::{Applied, RevisionKeeper, RevisionStore};

use crate::config::Settings;
use crate::decide::admission::{Admitted, admit_act, admit_commit};
use crate::decide::guard::{self, GuardFacts, Question};
use crate::decide::{Act, Observed, decide, should_gossip};
use crate::gossip::{Claim, Role};
use crate::ledger::Record;
use crate::types::{Rule, Why};

/// The engine's only access to the outside. The agent and the simulator each implement it.
#[expect(async_fn_in_trait, reason = "both implementations are ours and run on one task")]
pub trait World {
    /// Reads everything that a decision needs. It writes nothing, and starts no task.
    async fn observe(&mut self) -> Observed;
    /// Saves the facts that the gate of k3s and the next start need, deletes expired requests, and steers the
    /// background tasks. The next tick retries any failure.
    fn keep_up(&mut self, _seen: &Observed) {}
    /// The ages of this machine's reasons. They are only displayed.
    fn waits(&mut self) -> &mut Waits;

    /// Answers a guard's questions just before its step. An unknown answer makes the guard refuse.
    async fn answer(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts;
    /// Writes and syncs the ledger, and returns what was written: counters may be higher, and this node's own
    /// decision is signed.
    async fn commit(&mut self, record: Admitted<Record>) -> Result<Record, Why>;
    /// Whether the last write failed. The new content may still have reached the disk, where the gate reads
    /// it.
    fn is_ledger_in_doubt(&self) -> bool;
    /// The world's part of the claim for this role.
    fn own_facts(&mut self, role: Role) -> OwnFacts;
    /// Publishes the claim under the next counter, if its content has changed.
    async fn publish(&mut self, claim: Claim);
    /// Does one step.
    async fn perform(&mut self, act: Admitted<Act>) -> Outcome;
    async fn report(&mut self, seen: &Observed, report: &Report);
    /// Switches between gossip and polling. It comes last, because it changes the view that acts read.
    fn set_gossip(&mut self, _gossips: bool) {}
    /// Waits until something changed or the time is over.
    async fn wait(&mut self, at_most: Duration);
    /// Whether the agent must restart because its settings are out of date.
    fn is_outdated(&self) -> bool {
        false
    }
}

/// One turn of the loop, without the wait at its end.
pub async fn tick<W: World>(world: &mut W, settings: &Settings) -> Report {
    let seen = world.observe().await;
    let mut plan = decide(&seen, settings);
    world.waits().enforce_limits(&seen, settings, &mut plan);
    world.keep_up(&seen);
    let mut done = Vec::new();
    if plan.commit.is_none() && world.is_ledger_in_doubt() {
        plan.commit = Some(Box::new(Record::clone(&seen.record)));
    }
    if let Some(next) = plan.commit.take() {
        let written = match admit_commit(&seen, settings, *next, plan.discarded_by) {
            Ok(admitted) => world.commit(admitted).await,
            Err(refusal) => Err(refusal.why),
        };
        match written {
            Ok(written) => plan.commit = Some(Box::new(written)),
            Err(why) => {
                plan.why.insert(0, why);
                // Backups and releasing the address need no ledger.
                plan.acts.retain(|act| matches!(act, Act::Backup { .. } | Act::HoldAddress { may: false }));
                plan.wake = Duration::from_secs(1);
            }
        }
    }
    let record = plan.commit.as_deref().unwrap_or(&seen.record);
    let own = world.own_facts(claim::claimed_role(record));
    world.publish(build_claim(&seen, settings, &plan, record, own)).await;
    for act in std::mem::take(&mut plan.acts) {
        let facts = world.answer(&guard::asks(&act), &seen).await;
        let record = plan.commit.as_deref().unwrap_or(&seen.record);
        let outcome = match guard::holds(&act, record, &facts) {
            Ok(()) => match admit_act(&seen, &act) {
                Ok(admitted) => world.perform(admitted).await,
                Err(refusal) => Outcome::Refused(refusal.why.detail.into_owned()),
            },
            Err(refusal) => Outcome::Refused(refusal.to_string()),
        };
        if let Outcome::Refused(cause) | Outcome::Failed(cause) = &outcome {
            plan.why.insert(0, Why::new(rule_of(&act), cause.clone(), "tried again"));
            done.push((act, outcome));
            // Later steps depend on earlier ones: k3s must not start without its configuration.
            break;
        }
        done.push((act, outcome));
    }
    // Again, because a failed step has added its reason.
    world.waits().enforce_limits(&seen, settings, &mut plan);
    world.waits().record(&seen, &plan.why);

    let report = Report { plan, done };
    world.report(&seen, &report).await;
    world.set_gossip(should_gossip(&seen, settings));
    report
}

/// Runs until the future is dropped or the settings must be read again.
pub async fn run<W: World>(world: &mut W, settings: &Settings) {
    loop {
        let report = tick(world, settings).await;
        if world.is_outdated() {
            return;
        }
        let wake = report.plan.wake;
        world.wait(wake).await;
    }
}

/// The rule name under which a failed step is reported.
fn rule_of(act: &Act) -> Rule {
    match act {
        Act::PrepareHost => Rule::HostPreparationFailed,
        Act::HoldAddress { .. } => Rule::FloatingAddressFailed,
        Act::FetchK3s => Rule::K3sUnavailable,
        Act::Check { .. } => Rule::FounderUnproven,
        Act::AskMembers { .. } => Rule::MembersUnknown,
        Act::Configure { .. } => Rule::K3sConfigurationFailed,
        Act::Start { .. } | Act::Stop { .. } | Act::Enable { .. } | Act::PromoteLearner { .. } => {
            Rule::K3sStartFailed
        }
        Act::ResetEtcd { .. } => Rule::RecoveryResetFailed,
        Act::Restore { .. } | Act::Seal { .. } => Rule::RestoreFailed,
        Act::Backup { .. } | Act::FinalBackup { .. } => Rule::BackupFailed,
        Act::Discard { .. } | Act::Prune { .. } => Rule::DiscardFailed,
        Act::RemoveNode { .. } => Rule::NodeRemovalRefused,
        Act::Retire { .. } => Rule::ChangingRole,
        Act::Restart { .. } => Rule::K3sRestartWaits,
        Act::FreeSpace { .. } => Rule::EtcdDefragmentation,
        Act::Reboot { .. } => Rule::RebootDue,
        Act::ChangeKeys { .. } => Rule::SecretsKeyChanging,
        Act::FetchMuster { .. } | Act::TryMuster => Rule::MusterUpgrade,
        Act::ChangeToken { .. } => Rule::TokenChanging,
        Act::StopForDrill { .. } => Rule::DrillRefused,
        Act::HoldDatabase { .. } | Act::FreeDatabase => Rule::DatastoreFounder,
        Act::Halt => Rule::DatastoreReplaced,
        Act::RaiseDatabase => Rule::DatastoreRestored,
        Act::Adopt { .. } | Act::StopInTurn { .. } => Rule::Adopting,
        Act::Mark | Act::RecordInstance { .. } => Rule::MarkFailed,
        Act::Heal { .. } | Act::Repair { .. } | Act::LocalVolume { .. } | Act::RestartStrandedPods => {
            Rule::RemedyFailed
        }
    }
}
