//! A point in time, as a type of its own, so that the compiler tells a deadline from a timeout.

use std::ops::{Add, Sub};
use std::time::Duration;

/// The time since boot. The standard library's `Instant` can only come from a real clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instant(pub(super) Duration);

impl Instant {
    pub(super) const BOOT: Self = Self(Duration::ZERO);
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0 + span)
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span))
    }
}
