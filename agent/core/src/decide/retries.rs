//! The pauses before failed steps are tried again.

use std::time::Duration;

use crate::feature::{FeatureStep, Retry};

const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A step that has not failed for this long begins with the first pause again.
const FORGET_AFTER: Duration = Duration::from_secs(180);

#[derive(Debug)]
struct Failure {
    step: FeatureStep,
    cause: String,
    at: Duration,
    pause: Duration,
}

/// The recent failures of the steps that declare [`Retry::BackOff`].
#[derive(Debug, Default)]
pub struct Retries(Vec<Failure>);

impl Retries {
    /// The cause of a step's last failure, until it may be tried again.
    pub(crate) fn find_paused(&self, step: &FeatureStep, now: Duration) -> Option<&str> {
        let failure = self.0.iter().find(|failure| failure.step == *step)?;
        (now < failure.at + failure.pause).then_some(&failure.cause)
    }

    pub(crate) fn record_failure(&mut self, step: &FeatureStep, cause: &str, now: Duration) {
        if step.declare().retry == Retry::NextTick {
            return;
        }

        self.0.retain(|failure| now < failure.at + FORGET_AFTER);
        let earlier = self.0.iter().position(|failure| failure.step == *step).map(|at| self.0.remove(at));
        let pause = earlier.map_or(FIRST_PAUSE, |earlier| (2 * earlier.pause).min(LONGEST_PAUSE));
        self.0.push(Failure { step: step.clone(), cause: cause.to_owned(), at: now, pause });
    }
}
