//! A drain that was given up, and the pause before the next attempt.

use std::time::Duration;

use crate::types::Instant;

/// The pause after pods have blocked a drain. It doubles, because each attempt cordons the Node, and may
/// move other pods.
const FIRST_PAUSE: Duration = Duration::from_secs(300);
const MAX_PAUSE: Duration = Duration::from_secs(3_600);

/// An abandoned drain, for a reboot or for leaving.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldDrain {
    /// The pods that stayed, and why.
    pub cause: String,
    pub at: Instant,
    /// How many attempts were given up before this one.
    pub earlier_attempts: u32,
}

impl HeldDrain {
    /// The time until the next attempt; `None` once that is due.
    pub fn time_until_retry(&self, now: Instant) -> Option<Duration> {
        let pause = FIRST_PAUSE.saturating_mul(1 << self.earlier_attempts.min(8)).min(MAX_PAUSE);
        let retry_at = self.at + pause;
        (now < retry_at).then(|| retry_at - now)
    }
}
