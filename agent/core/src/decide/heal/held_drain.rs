//! A drain that was given up, and the pause before the next attempt.

use std::time::Duration;

use crate::types::Instant;

/// The first and the longest wait after pods have blocked a drain. An attempt to leave evicts the machine's
/// other pods.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(3_600));

/// An abandoned drain, for a reboot or for leaving.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldDrain {
    /// The pods that stayed, and why.
    pub cause: String,
    pub at: Instant,
    /// How many attempts were given up before this one.
    pub earlier: u32,
}

impl HeldDrain {
    /// The time until the next attempt; `None` once that is due.
    pub fn wait(&self, now: Instant) -> Option<Duration> {
        let pause = RETRY_AFTER.0.saturating_mul(1 << self.earlier.min(8)).min(RETRY_AFTER.1);
        let retry_at = self.at + pause;
        (now < retry_at).then(|| retry_at - now)
    }
}
