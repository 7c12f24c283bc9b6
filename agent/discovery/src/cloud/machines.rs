//! Remembers the addresses of the machines that a cloud lists, to report those of machines that no longer exist.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{CloudMachine, InstanceState};

/// How many missing machines are looked up by id in one round.
const MAX_LOOKUPS_PER_ROUND: usize = 8;
/// The limit for the remembered machines, and separately for the dead addresses.
const MAX_MACHINES: usize = 1_024;

#[derive(Default)]
pub(super) struct Machines {
    /// The cloud's name, as it is shown with a dead machine.
    cloud_name: &'static str,
    /// The addresses of every machine that was listed, now or earlier, by its ID.
    ips_by_id: BTreeMap<String, Vec<IpAddr>>,
    /// Addresses of listed machines that still exist.
    pub(super) addresses_in_use: Vec<IpAddr>,
    /// Addresses of machines that no longer exist, each with the evidence to show to the operator.
    pub(super) dead_addresses: BTreeMap<IpAddr, String>,
    last_looked_up_id: String,
}

impl Machines {
    pub(super) fn of(cloud_name: &'static str) -> Self {
        Self { cloud_name, ..Self::default() }
    }

    /// Records the cloud's latest list of machines. Returns the addresses of those that run.
    pub(super) fn update(&mut self, listed: &[CloudMachine]) -> Vec<IpAddr> {
        let mut running = Vec::new();
        self.addresses_in_use.clear();
        for machine in listed {
            if machine.state == InstanceState::Gone {
                let ips = self.ips_by_id.remove(&machine.id).unwrap_or_default();
                let evidence = format!("{}: {} is terminated", self.cloud_name, machine.id);
                self.mark_dead(ips.into_iter().chain(machine.ips.iter().copied()), &evidence);
                continue;
            }
            self.addresses_in_use.extend(&machine.ips);
            if machine.state == InstanceState::Running {
                running.extend(&machine.ips);
            }
            // A terminating machine may be listed without addresses. Keep its earlier ones, to mark them dead later.
            let has_room = self.ips_by_id.len() < MAX_MACHINES || self.ips_by_id.contains_key(&machine.id);
            if has_room && !machine.ips.is_empty() {
                self.ips_by_id.insert(machine.id.clone(), machine.ips.clone());
            }
        }
        self.drop_reused();
        running
    }

    /// The next few known machines that are no longer listed. Successive calls go through them round-robin.
    pub(super) fn next_missing_ids(&mut self, listed: &[CloudMachine]) -> Vec<String> {
        let listed: BTreeSet<&str> = listed.iter().map(|machine| machine.id.as_str()).collect();
        let missing = || self.ips_by_id.keys().filter(|id| !listed.contains(id.as_str()));
        let after = missing().filter(|id| **id > self.last_looked_up_id);
        let before = missing().filter(|id| **id <= self.last_looked_up_id);
        let batch: Vec<String> = after.chain(before).take(MAX_LOOKUPS_PER_ROUND).cloned().collect();
        if let Some(last) = batch.last() {
            self.last_looked_up_id.clone_from(last);
        }
        batch
    }

    /// Forgets a machine that is no longer listed. If the cloud says that it is `gone`, its addresses count as dead.
    pub(super) fn forget_missing(&mut self, id: &str, gone: bool) {
        let ips = self.ips_by_id.remove(id).unwrap_or_default();
        if gone {
            let evidence = format!("{}: {id} no longer exists", self.cloud_name);
            self.mark_dead(ips, &evidence);
            self.drop_reused();
        }
    }

    fn mark_dead(&mut self, ips: impl IntoIterator<Item = IpAddr>, evidence: &str) {
        self.dead_addresses.extend(ips.into_iter().map(|ip| (ip, evidence.to_owned())));
    }

    /// Stops counting an address as dead once another machine, running or stopped, has it.
    fn drop_reused(&mut self) {
        self.dead_addresses.retain(|ip, _| !self.addresses_in_use.contains(ip));
        while self.dead_addresses.len() > MAX_MACHINES {
            self.dead_addresses.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(n: u16) -> IpAddr {
        IpAddr::from([10, 0, (n >> 8) as u8, n as u8])
    }

    fn machine(id: &str, n: u16, state: InstanceState) -> CloudMachine {
        CloudMachine { id: id.to_owned(), ips: vec![ip(n)], state }
    }

    fn bare(id: &str, state: InstanceState) -> CloudMachine {
        CloudMachine { id: id.to_owned(), ips: Vec::new(), state }
    }

    #[test]
    fn an_address_is_a_dead_machines_until_any_other_has_it() {
        let mut machines = Machines::of("aws");
        let first = [
            machine("a", 1, InstanceState::Running),
            machine("b", 2, InstanceState::Other),
            machine("c", 3, InstanceState::Running),
        ];
        assert_eq!(machines.update(&first), [ip(1), ip(3)]);
        // `a` is on its way out and has no address any more in the list; nobody is gone yet.
        let ending = [
            bare("a", InstanceState::Other),
            bare("b", InstanceState::Gone),
            machine("c", 3, InstanceState::Running),
        ];
        machines.update(&ending);
        assert_eq!(
            machines.dead_addresses.keys().copied().collect::<Vec<_>>(),
            [ip(2)],
            "one that never ran is known, too"
        );
        machines.update(&[bare("a", InstanceState::Gone), machine("c", 3, InstanceState::Running)]);
        assert_eq!(machines.dead_addresses[&ip(1)], "aws: a is terminated");
        // A stopped machine has the address now: it may be started.
        machines.update(&[machine("d", 1, InstanceState::Other), machine("c", 3, InstanceState::Running)]);
        assert_eq!(machines.dead_addresses.keys().copied().collect::<Vec<_>>(), [ip(2)]);
        assert_eq!(machines.addresses_in_use, [ip(1), ip(3)]);
    }

    #[test]
    fn those_that_are_missing_are_asked_for_in_turn() {
        let mut machines = Machines::of("gcp");
        let all: Vec<CloudMachine> =
            (0..12).map(|n| machine(&format!("m{n:02}"), n, InstanceState::Running)).collect();
        machines.update(&all);
        machines.update(&all[..1]);
        let one = machines.next_missing_ids(&all[..1]);
        assert_eq!((one.len(), one[0].as_str()), (MAX_LOOKUPS_PER_ROUND, "m01"));
        // No lookup was answered, but the other machines still come first.
        assert_eq!(machines.next_missing_ids(&all[..1])[..3], ["m09", "m10", "m11"]);
        machines.forget_missing("m09", true);
        machines.forget_missing("m10", false);
        assert_eq!(machines.dead_addresses[&ip(9)], "gcp: m09 no longer exists");
        assert_eq!(machines.dead_addresses.len(), 1);
        assert!(!machines.next_missing_ids(&all[..1]).iter().any(|id| id == "m09" || id == "m10"));
    }

    #[test]
    fn memory_is_bounded_and_a_known_machine_that_moves_is_known_at_its_new_address() {
        let mut machines = Machines::of("aws");
        let many: Vec<CloudMachine> =
            (0..2_000).map(|n| machine(&format!("m{n:04}"), n, InstanceState::Running)).collect();
        machines.update(&many);
        assert_eq!(machines.ips_by_id.len(), MAX_MACHINES);
        machines.update(&[machine("m0000", 5_000, InstanceState::Running)]);
        machines.update(&[bare("m0000", InstanceState::Gone)]);
        assert_eq!(machines.dead_addresses.keys().copied().collect::<Vec<_>>(), [ip(5_000)]);
        let gone: Vec<CloudMachine> =
            (0..2_000).map(|n| machine(&format!("m{n:04}"), n, InstanceState::Gone)).collect();
        machines.update(&gone);
        assert_eq!(machines.dead_addresses.len(), MAX_MACHINES);
    }
}
