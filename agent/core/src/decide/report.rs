//! The outcome of a plan.

use super::plan::{Act, Plan};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Something changed.
    Done,
    /// Nothing needed to change.
    AlreadySo,
    /// The step continues in the background. The world wakes the engine when it ends.
    Begun,
    /// The guard refused, or could not be evaluated. Nothing was done.
    Refused(String),
    /// The step failed. Nothing half-done remains, and it is retried after its back-off.
    Failed(String),
}

impl Outcome {
    /// Why the step was refused, or has failed.
    pub fn failure(&self) -> Option<&str> {
        match self {
            Self::Refused(cause) | Self::Failed(cause) => Some(cause),
            Self::Done | Self::AlreadySo | Self::Begun => None,
        }
    }

    /// A failure with the error's text. The alternate form includes the causes of an `anyhow` error.
    pub fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(format!("{error:#}"))
    }
}

/// The result of one tick.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// The plan that was followed, with failures added to its reasons.
    pub plan: Plan,
    pub outcomes: Vec<(Act, Outcome)>,
}
