//! Servers that boot with damaged etcd data. One rejoins by itself. Two at once must keep their data.

use std::time::Duration;

use muster_core::k3s::damage::{DamageSeen, DamagedFile};

use crate::healing::until;
use crate::machine::{Crash, Data, Machine};
use crate::world::World;

impl Machine {
    pub fn has_damaged_etcd(&self) -> bool {
        matches!(self.disk.data, Data::Server { member, .. } if self.disk.damaged_member == Some(member))
    }

    pub fn damage_seen(&self) -> DamageSeen {
        let file = || DamagedFile { path: "db".into(), fault: "fails its check", is_etcd: true };
        DamageSeen { files: self.has_damaged_etcd().then(file).into_iter().collect(), ..Default::default() }
    }
}

impl World {
    /// Damages this many servers while they are off. Damage that stays passes in the end, like a fault of shared
    /// storage.
    pub fn damage_servers(&mut self, count: usize) {
        let server = |machine: &Machine| match machine.disk.data {
            Data::Server { member, .. } => Some((machine.number, member)),
            Data::Agent { .. } | Data::Empty => None,
        };
        let damaged: Vec<(u8, u64)> = self.machines.iter().filter_map(server).take(count).collect();
        self.coverage.fault("etcd-damaged");
        for &(number, member) in &damaged {
            self.say(number, || "its etcd data is damaged".to_owned());
            self.stop(number, Crash::Power);
            self.machine(number).disk.damaged_member = Some(member);
        }
        until(self, Duration::from_secs(10), |_| {}, |_| false);
        for &(number, _) in &damaged {
            self.start(number);
        }
        until(self, Duration::from_secs(25), |_| {}, |_| false);
        let left = self.machines.iter().filter(|machine| machine.has_damaged_etcd()).count();
        if left != if count == 1 { 0 } else { count } {
            self.broken(|| format!("{left} of {count} damaged servers have kept their data"));
        }
        self.machines.iter_mut().for_each(|machine| machine.disk.damaged_member = None);
    }
}
