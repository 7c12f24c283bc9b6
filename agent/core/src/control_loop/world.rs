//! The readings and effects that the control loop needs.

use std::time::Duration;

use super::claim::OwnFacts;
use crate::config::Settings;
use crate::decide::admission::Admitted;
use crate::decide::guard::{GuardFacts, Question};
use crate::decide::{Act, Observed, Outcome, Report, Retries, Waits};
use crate::gossip::{Claim, Role};
use crate::ledger::Record;
use crate::types::Why;

/// The engine's only access to the outside. The agent and the simulator each implement it.
#[expect(async_fn_in_trait, reason = "both implementations are ours and run on one task")]
pub trait World {
    /// Reads everything that a decision needs. It writes nothing, and starts no task.
    async fn observe(&mut self) -> Observed;
    /// Saves the facts for the gate and for Muster's next start, deletes
    /// expired requests, and starts or stops the background tasks. The next tick retries any failure.
    fn do_housekeeping(&mut self, _seen: &Observed) {}
    /// The record of how long each reason for waiting has applied to this machine, which is only displayed.
    fn waits(&mut self) -> &mut Waits;
    /// The record of the attempts at steps, and of the background jobs that have ended.
    fn retries(&mut self) -> &mut Retries;

    /// Reads the fresh facts for a step's preconditions (its guard). An unknown answer makes the guard refuse.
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
    /// Does one step. Its entry in the decision log comes first.
    async fn perform(&mut self, act: Admitted<Act>, seen: &Observed) -> Outcome;
    /// Shows this tick's result in the status, and answers the autoscaling group if it waits for this machine.
    async fn report(&mut self, seen: &Observed, report: &Report);
    /// Switches between gossip and polling. It comes last, because it changes the view that acts read.
    fn set_gossip(&mut self, _gossips: bool) {}
    /// Waits until something changed or the time is over.
    async fn wait(&mut self, timeout: Duration);
    /// The settings for the next ticks, if a revision has changed some that need no restart.
    fn take_new_settings(&mut self) -> Option<Settings> {
        None
    }
    /// Whether the agent must restart because its settings are out of date.
    fn is_outdated(&self) -> bool {
        false
    }
}
