//! Versions of Muster.

use std::fmt;

use super::{Rule, Why};

/// A version of Muster. A pre-release counts as its release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u64, u64, u64);

impl Version {
    /// The previous release, which is the oldest that may run in the same cluster as this binary.
    pub const OLDEST_SUPPORTED: Self = Self(0, 8, 0);

    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(['.', '-', '+']).map(str::parse);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?, numbers.next()?.ok()?))
    }

    /// Whether `reported` is this version or a later one. False if it is missing or cannot be parsed.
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

/// Whether this program can run next to a Muster of the reported version.
pub fn is_supported(reported: Option<&str>) -> bool {
    Version::OLDEST_SUPPORTED.is_reached_by(reported)
}

/// The error for a peer, a service or a binary whose version of Muster is too old.
pub fn explain_too_old(subject: &str) -> Why {
    let oldest = Version::OLDEST_SUPPORTED;
    let own = env!("CARGO_PKG_VERSION");
    let detail = format!("{subject} is older than {oldest}, and Muster {own} cannot run next to it");
    let next = format!("upgrade every machine to Muster {oldest} first, and only then to {own}");
    Why::new(Rule::MusterTooOld, detail, next)
}
