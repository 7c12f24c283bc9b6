//! What became of a plan.

use super::plan::{Act, Plan};

/// What became of one step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Something changed.
    Done,
    /// Nothing needed to change.
    AlreadySo,
    /// It continues in the background; the world wakes the engine when it ends.
    Begun,
    /// The guard did not hold, or it could not be determined whether it does: nothing was done.
    Refused(String),
    /// It failed; nothing half-done remains, and it is tried again after its back-off.
    Failed(String),
}

/// What one tick did.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// The plan it followed, its reasons completed by what failed.
    pub plan: Plan,
    /// The steps taken, with their outcomes.
    pub done: Vec<(Act, Outcome)>,
}
