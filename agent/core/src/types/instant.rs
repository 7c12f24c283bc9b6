//! A point in time, as a type of its own, so that the compiler tells a deadline from a timeout.

use std::fmt;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A reading of a monotonic clock, whose origin is usually the machine's boot. The standard library's
/// `Instant` can only come from a real clock, so neither a test nor the simulator could choose one.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Instant(Duration);

impl Instant {
    /// The clock's origin. A deadline at this instant is always due.
    pub const ZERO: Self = Self(Duration::ZERO);
    /// A deadline that is never due.
    pub const MAX: Self = Self(Duration::MAX);

    pub const fn from_origin(elapsed: Duration) -> Self {
        Self(elapsed)
    }

    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    pub const fn from_millis(milliseconds: u64) -> Self {
        Self(Duration::from_millis(milliseconds))
    }

    /// The time since the clock's origin, for writing an instant to a file or a message.
    pub const fn since_origin(self) -> Duration {
        self.0
    }

    /// The time between two instants, whichever is earlier.
    pub const fn abs_diff(self, other: Self) -> Duration {
        self.0.abs_diff(other.0)
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl Sub for Instant {
    type Output = Duration;

    /// Returns zero if `earlier` is in fact later, because a background task may read the clock after its caller.
    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    /// Stops at the clock's origin.
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtraction_stops_at_zero() {
        let early = Instant::from_secs(2);
        let late = early + Duration::from_secs(3);

        assert_eq!(late - early, Duration::from_secs(3));
        assert_eq!(early - late, Duration::ZERO);
        assert_eq!(early - Duration::from_secs(3), Instant::ZERO);
    }
}
