//! Versions of Muster.

use std::fmt;

/// A version of Muster. A pre-release counts as its release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u64, u64, u64);

impl Version {
    pub const V0_8: Self = Self(0, 8, 0);

    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(['.', '-', '+']).map(str::parse);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?, numbers.next()?.ok()?))
    }

    /// Whether a reported version is this one or a later one. A missing or unreadable one is not.
    pub fn is_reached_by(self, reported: Option<&str>) -> bool {
        reported.and_then(Self::parse) >= Some(self)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(major, minor, patch) = self;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// The version that can neither change the token nor upgrade itself.
pub const FIRST_VERSION: &str = "0.1.0";

/// Whether this version knows `muster pause` and `muster reboot`.
pub fn takes_orders(version: Option<&str>) -> bool {
    version.is_some_and(|version| !version.starts_with("0.1.") && !version.starts_with("0.2."))
}

pub fn gives_receipts(version: Option<&str>) -> bool {
    takes_orders(version) && version.is_some_and(|version| !version.starts_with("0.3."))
}

/// Whether a server of this version publishes its status in Kubernetes. That came with the receipts.
pub fn publishes_status(version: Option<&str>) -> bool {
    gives_receipts(version)
}
