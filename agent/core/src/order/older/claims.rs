//! The fields of a claim for which older versions have only the name of their first reason.

use crate::gossip::{Ask, Claim};
use crate::types::Phase;

impl Claim {
    /// Its request to other machines. An agent of version 0.1.0 expresses it through the name of its first
    /// reason.
    pub fn asks(&self) -> Option<Ask> {
        self.asks.or_else(|| Ask::of(&self.why))
    }

    /// Whether it joins, and its k3s has met nothing but the usual waits. Versions before 0.4.0 express that
    /// through the name of their first reason.
    pub fn starts_well(&self) -> bool {
        let by_reason = || Self::USUAL_WAITS.iter().any(|rule| self.why == *rule);
        self.phase == Phase::Joining && self.starts_well.unwrap_or_else(by_reason)
    }
}
