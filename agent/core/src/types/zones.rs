//! Failure domains: servers are spread over the zones that their machines claim.
//!
//! A zone is only a preference: it ranks machines that may all be chosen, and never keeps a place empty.
//! Machines without a zone form a zone of their own, so that a group without zones is ranked as if zones did
//! not exist.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The well-known Node label of a failure domain.
pub const LABEL: &str = "topology.kubernetes.io/zone";

/// The number of servers in each zone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Zones<'a>(BTreeMap<&'a str, usize>);

impl<'a> Zones<'a> {
    /// Counts the zones of servers.
    pub fn of(servers: impl IntoIterator<Item = &'a str>) -> Self {
        let mut zones = Self::default();
        for zone in servers {
            zones.add(zone);
        }
        zones
    }

    /// One server more.
    pub fn add(&mut self, zone: &'a str) {
        *self.0.entry(zone).or_default() += 1;
    }

    /// The number of servers in a zone.
    pub fn count(&self, zone: &str) -> usize {
        self.0.get(zone).copied().unwrap_or_default()
    }

    /// Ranks a machine for a place; higher is better. Fit beats unfit (class 0), then a zone with fewer
    /// servers wins, then the fitter machine.
    pub fn rank(&self, zone: &str, class: u8) -> (bool, Reverse<usize>, u8) {
        (class > 0, Reverse(self.count(zone)), class)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptier_zone_comes_before_a_fitter_machine_but_not_before_a_fit_one() {
        let zones = Zones::of(["a", "a", "b", ""]);
        assert_eq!((zones.count("a"), zones.count("b"), zones.count(""), zones.count("c")), (2, 1, 1, 0));
        assert!(zones.rank("c", 1) > zones.rank("b", 3));
        assert!(zones.rank("b", 1) > zones.rank("a", 3));
        assert!(zones.rank("a", 3) > zones.rank("a", 2));
        assert!(zones.rank("a", 1) > zones.rank("c", 0), "an unfit machine is the last choice");
    }
}
