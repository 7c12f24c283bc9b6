//! The choices of a cloud's load balancer, with the thresholds of the AWS module.

use std::collections::BTreeMap;

/// This many checks in a row admit a machine, or drop it.
const THRESHOLD: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthCheck {
    /// Muster's `/ready/80`.
    Muster,
    /// A connection to port 80, for machines without Muster.
    Connect,
}

#[derive(Debug, Default, Clone, Copy)]
struct Target {
    is_admitted: bool,
    /// How many checks in a row have contradicted `is_admitted`.
    streak: u8,
}

#[derive(Debug, Default)]
pub(super) struct Balancer {
    targets: BTreeMap<String, Target>,
    turn: usize,
    /// Whether it has dropped its last machine. Some clouds' balancers then take no connection.
    pub has_dropped_all: bool,
}

impl Balancer {
    pub fn set_targets(&mut self, addresses: Vec<String>) {
        self.targets.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.targets.entry(address).or_default();
        }
    }

    pub fn addresses(&self) -> Vec<String> {
        self.targets.keys().cloned().collect()
    }

    /// Returns whether this check has admitted or dropped the machine.
    pub fn record_check(&mut self, address: &str, has_passed: bool) -> bool {
        let Some(target) = self.targets.get_mut(address) else { return false };
        target.streak = if has_passed == target.is_admitted { 0 } else { target.streak + 1 };

        let has_changed = target.streak == THRESHOLD;
        if has_changed {
            *target = Target { is_admitted: has_passed, streak: 0 };
            self.has_dropped_all |= self.targets.values().all(|target| !target.is_admitted);
        }
        has_changed
    }

    /// The admitted machines take turns. If there is none, all machines do.
    pub fn choose(&mut self) -> Option<String> {
        let admitted = self.targets.iter().filter(|(_, target)| target.is_admitted);
        let mut pool = Vec::from_iter(admitted.map(|(address, _)| address.clone()));
        if pool.is_empty() {
            pool = self.addresses();
        }

        self.turn += 1;
        pool.get(self.turn % pool.len().max(1)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn list_chosen(balancer: &mut Balancer) -> Vec<String> {
        BTreeSet::from_iter((0..4).filter_map(|_| balancer.choose())).into_iter().collect()
    }

    #[test]
    fn only_two_checks_in_a_row_admit_or_drop_a_machine() {
        let mut balancer = Balancer::default();
        balancer.set_targets(vec!["a".into(), "b".into()]);

        let changes = [true, true, false, true, false].map(|passes| balancer.record_check("a", passes));
        assert_eq!(changes, [false, true, false, false, false]);
        assert_eq!(list_chosen(&mut balancer), ["a"]);

        assert!(!balancer.has_dropped_all);
        assert!(balancer.record_check("a", false) && balancer.has_dropped_all);
        assert_eq!(list_chosen(&mut balancer), ["a", "b"]);
    }
}
