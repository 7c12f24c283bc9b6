//! Leader election on Leases in `kube-system`: one picks the server that heals, one the server that may restart
//! k3s.
//!
//! As in Kubernetes' own leader election, no clock is compared between machines. A holder that has not
//! changed its Lease for a whole duration, by the observer's own monotonic clock, has lost it; a holder stops
//! acting well before that. Every write carries the version it read, so that of two writers one is refused.
//!
//! Servers with different versions of Muster share the Lease. So never make `DURATION` shorter or `AUTHORITY_PERIOD`
//! longer than in version 0.1.0, or two servers could act at the same time.

use std::time::Duration;

use crate::types::Instant;

/// The Lease of the one server that heals the cluster.
pub const HEALER_LEASE: &str = "muster";
/// The Lease of the one server that may restart its k3s.
pub const TURN_LEASE: &str = "muster-restart";
/// How long a holder keeps it without renewing.
pub const DURATION: Duration = Duration::from_secs(15);
pub const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// How long after its last renewal a holder still acts. This ends well before another node may take the Lease.
pub const AUTHORITY_PERIOD: Duration = Duration::from_secs(9);

/// The Lease as the API shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseSeen {
    /// Its holder: a node's identity. `None` if it was released.
    pub holder: Option<String>,
    /// The renewal time that the holder wrote. It is only ever compared for equality.
    pub renewed: Option<String>,
    /// How often the holder has changed.
    pub transitions: u64,
    /// The `resourceVersion` that a write must name.
    pub version: String,
}

impl LeaseSeen {
    pub fn is_held_by(&self, holder: &str) -> bool {
        self.holder.as_deref() == Some(holder)
    }
}

/// A machine's local state for one Lease.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseTracker {
    /// The last state seen, and since when it is unchanged.
    last: Option<(LeaseSeen, Instant)>,
    /// When this node sent its own last successful renewal.
    own_renewal_at: Option<Instant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseAction {
    Create,
    /// Its holder is silent: take it.
    Take(LeaseSeen),
    Renew(LeaseSeen),
    Wait,
}

impl LeaseTracker {
    /// Records the Lease's state and decides what to do.
    pub fn next_action(&mut self, now: Instant, me: &str, seen: Option<LeaseSeen>) -> LeaseAction {
        let Some(seen) = seen else {
            self.last = None;
            return LeaseAction::Create;
        };
        let unchanged_since = match &self.last {
            Some((last, since)) if last.holder == seen.holder && last.renewed == seen.renewed => *since,
            _ => now,
        };
        self.last = Some((seen.clone(), unchanged_since));
        if seen.is_held_by(me) {
            let is_due = self.own_renewal_at.is_none_or(|at| now - at >= RENEW_INTERVAL);
            return if is_due { LeaseAction::Renew(seen) } else { LeaseAction::Wait };
        }
        self.own_renewal_at = None;
        if seen.holder.is_none() || now - unchanged_since >= DURATION {
            LeaseAction::Take(seen)
        } else {
            LeaseAction::Wait
        }
    }

    /// Records a successful write that was sent at this time.
    pub fn record_write(&mut self, sent: Instant) {
        self.own_renewal_at = Some(sent);
    }

    /// Records a failed or uncertain write. This node holds nothing until another write succeeds.
    pub fn record_failed_write(&mut self) {
        self.own_renewal_at = None;
    }

    /// Until when this node may act as the holder.
    pub fn authority_until(&self) -> Option<Instant> {
        self.own_renewal_at.map(|at| at + AUTHORITY_PERIOD)
    }

    pub fn holder(&self) -> Option<&str> {
        self.last.as_ref().and_then(|(seen, _)| seen.holder.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(holder: &str, renewed: u32) -> Option<LeaseSeen> {
        Some(LeaseSeen {
            holder: Some(holder.into()),
            renewed: Some(renewed.to_string()),
            transitions: 0,
            version: renewed.to_string(),
        })
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_secs(seconds)
    }

    #[test]
    fn a_silent_holder_loses_it_after_a_whole_duration_by_the_onlookers_clock() {
        let mut memory = LeaseTracker::default();
        assert_eq!(memory.next_action(at(100), "b", None), LeaseAction::Create);
        assert_eq!(memory.next_action(at(100), "b", seen("a", 1)), LeaseAction::Wait);
        assert_eq!(memory.next_action(at(110), "b", seen("a", 2)), LeaseAction::Wait);
        assert_eq!(memory.next_action(at(124), "b", seen("a", 2)), LeaseAction::Wait);
        assert!(matches!(memory.next_action(at(125), "b", seen("a", 2)), LeaseAction::Take(_)));
        assert_eq!(memory.authority_until(), None);
        // A Lease that its holder released can be taken at once.
        let released = seen("a", 3).map(|lease| LeaseSeen { holder: None, ..lease });
        assert!(matches!(memory.next_action(at(126), "b", released), LeaseAction::Take(_)));
    }

    #[test]
    fn a_holder_acts_only_while_its_last_renewal_is_young() {
        let mut memory = LeaseTracker::default();
        assert!(
            matches!(memory.next_action(at(10), "a", seen("a", 1)), LeaseAction::Renew(_)),
            "of an earlier run"
        );
        assert_eq!(memory.authority_until(), None);
        memory.record_write(at(10));
        assert_eq!(memory.authority_until(), Some(at(19)));
        assert_eq!(memory.next_action(at(12), "a", seen("a", 2)), LeaseAction::Wait);
        assert!(matches!(memory.next_action(at(13), "a", seen("a", 2)), LeaseAction::Renew(_)));
        memory.record_failed_write();
        assert_eq!(memory.authority_until(), None);
        memory.record_write(at(13));
        assert_eq!(memory.next_action(at(14), "a", seen("b", 3)), LeaseAction::Wait, "taken by another");
        assert_eq!(memory.authority_until(), None);
    }

    /// No node takes the Lease while its holder may still act, whichever of the two uses the times of version
    /// 0.1.0.
    #[test]
    fn the_holders_last_act_lies_before_the_next_holders_first_in_every_version() {
        let first_duration = Duration::from_secs(15);
        let first_acts = Duration::from_secs(9);
        for (acts, duration) in
            [(AUTHORITY_PERIOD, DURATION), (AUTHORITY_PERIOD, first_duration), (first_acts, DURATION)]
        {
            assert!(acts + RENEW_INTERVAL < duration, "{acts:?} {duration:?}");
        }
        assert!(DURATION >= first_duration && AUTHORITY_PERIOD <= first_acts);
    }
}
