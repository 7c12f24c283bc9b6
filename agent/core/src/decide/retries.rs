//! Tracks the steps that features take: which run as background jobs, which have failed, and their backoff.

use std::time::Duration;

use super::report::Outcome;
use crate::feature::{FeatureStep, Retry};
use crate::types::Instant;

const FIRST_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A step that is not retried for this long after its backoff is no longer needed.
const FORGET_AFTER: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Ended { at: Instant },
}

/// The last attempt at a step.
#[derive(Debug)]
pub struct Attempt {
    pub step: FeatureStep,
    /// The cause of the last failure. It stays during later attempts, until one succeeds.
    pub failure: Option<String>,
    state: State,
    /// The backoff after this attempt.
    backoff: Duration,
}

impl Attempt {
    pub fn is_running(&self) -> bool {
        self.state == State::Running
    }

    /// Whether the attempt has ended, and its backoff has passed.
    pub fn may_retry(&self, now: Instant) -> bool {
        match self.state {
            State::Running => false,
            State::Ended { at } => now >= at + self.backoff,
        }
    }
}

#[derive(Debug, Default)]
pub struct Retries {
    attempts: Vec<Attempt>,
    /// The jobs that have ended since the last report.
    ended_jobs: Vec<(FeatureStep, Outcome)>,
}

impl Retries {
    pub fn attempts(&self) -> &[Attempt] {
        &self.attempts
    }

    pub(crate) fn find(&self, step: &FeatureStep) -> Option<&Attempt> {
        self.attempts.iter().find(|attempt| attempt.step.is_same_work(step))
    }

    pub fn forget(&mut self, step: &FeatureStep) -> Option<Attempt> {
        let index = self.attempts.iter().position(|attempt| attempt.step.is_same_work(step))?;
        Some(self.attempts.remove(index))
    }

    pub(crate) fn forget_old(&mut self, now: Instant) {
        self.attempts.retain(|attempt| !attempt.may_retry(now - FORGET_AFTER));
    }

    /// Records that the step has begun as a background job.
    pub fn record_job(&mut self, step: FeatureStep) {
        let attempt = match self.forget(&step) {
            Some(earlier) => Attempt { step, state: State::Running, ..earlier },
            None => Attempt { step, state: State::Running, failure: None, backoff: Duration::ZERO },
        };
        self.attempts.push(attempt);
    }

    pub fn record_end_of_job(&mut self, step: FeatureStep, outcome: Outcome, now: Instant) {
        self.record_outcome(&step, &outcome, now);
        self.ended_jobs.push((step, outcome));
    }

    pub(crate) fn take_ended_jobs(&mut self) -> Vec<(FeatureStep, Outcome)> {
        std::mem::take(&mut self.ended_jobs)
    }

    /// Records how a step ended, and sets the backoff that its `Retry` declares.
    pub(crate) fn record_outcome(&mut self, step: &FeatureStep, outcome: &Outcome, now: Instant) {
        let failure = match outcome {
            Outcome::Begun | Outcome::Refused(_) => return,
            Outcome::Done | Outcome::AlreadySo => None,
            Outcome::Failed(cause) => Some(cause.clone()),
        };
        let earlier = self.forget(step);
        let was_job = earlier.as_ref().is_some_and(Attempt::is_running);
        let last_backoff = earlier.map_or(Duration::ZERO, |earlier| earlier.backoff);

        let backoff = match step.declare().retry {
            // Only this kind backs off after a success, too.
            Retry::AtMostEvery(period) => period,
            _ if failure.is_none() => return,
            // A failed job backs off even with `NextTick`, because its end causes a tick at once.
            Retry::NextTick if !was_job => return,
            Retry::NextTick | Retry::BackOff => (2 * last_backoff).clamp(FIRST_BACKOFF, MAX_BACKOFF),
            Retry::After(period) => period,
        };
        self.attempts.push(Attempt { step: step.clone(), failure, state: State::Ended { at: now }, backoff });
    }
}
