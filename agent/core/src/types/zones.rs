//! Failure domains: servers are spread over the zones that their machines claim.
//!
//! A zone is only a preference: it ranks the candidates for a server's role, and never excludes a candidate.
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
    pub fn of(server_zones: impl IntoIterator<Item = &'a str>) -> Self {
        let mut zones = Self::default();
        for zone in server_zones {
            zones.add(zone);
        }
        zones
    }

    pub fn add(&mut self, zone: &'a str) {
        *self.0.entry(zone).or_default() += 1;
    }

    /// The number of servers in a zone.
    pub fn count(&self, zone: &str) -> usize {
        self.0.get(zone).copied().unwrap_or_default()
    }

    /// The sort key of a candidate for a server's role; higher is better. `fitness_class` rates its hardware from 0
    /// (unfit) to 3. Any fit machine beats an unfit one, then the zone with fewer servers wins, then the higher class.
    pub fn rank(&self, zone: &str, fitness_class: u8) -> (bool, Reverse<usize>, u8) {
        (fitness_class > 0, Reverse(self.count(zone)), fitness_class)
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
