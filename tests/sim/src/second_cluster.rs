//! A person restores a file while the original's servers are only switched off.

use std::sync::Arc;
use std::time::Duration;

use muster_core::gossip::{Role, WantedRole};
use muster_core::types::Rule;

use crate::healing::until;
use crate::machine::{Crash, Machine};
use crate::world::World;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

/// The machines of the original, and the one that has restored its file.
struct Sides {
    servers: Vec<u8>,
    agents: Vec<u8>,
    restorer: u8,
}

fn has_alarm(machine: &Machine) -> bool {
    machine.why.iter().any(|why| why.is_any(&[Rule::TwoClusters, Rule::AnnulmentRefused]))
}

impl World {
    /// Once the copy is gone, the agents return, and no alarm remains.
    pub fn drill_with_file(&mut self) {
        let Some(sides) = self.restore_file_beside_original() else { return };
        self.destroy(sides.restorer);
        self.switch_on(&sides.servers);
        self.await_original();
    }

    /// Both sides raise the alarm, and the restored cluster keeps the address and the agents, also while it reboots.
    pub fn return_after_file(&mut self) {
        let Some(Sides { servers, agents, restorer }) = self.restore_file_beside_original() else { return };
        self.switch_on(&servers);
        self.await_state("the original serves", |world| servers.iter().all(|one| world.api(*one).is_some()));
        self.pass(MINUTE);
        if let Some(quiet) = servers.iter().chain([&restorer]).find(|one| !has_alarm(self.machine(**one))) {
            self.broken(|| format!("node{quiet} does not report the second cluster"));
        }

        self.stop(restorer, Crash::Power);
        self.machine(restorer).back = self.now + Duration::from_secs(15);
        let check = |world: &mut World| {
            world.come_back();
            if let Some(one) = servers.iter().find(|one| world.machine(**one).is_in_election()) {
                world.broken(|| format!("node{one} of the original competes for the floating address"));
            }
            if let Some(one) = agents.iter().find(|one| world.machine(**one).record.era == 1) {
                world.broken(|| format!("node{one} has gone back to the original"));
            }
        };
        until(self, MINUTE, check, |_| false);

        self.destroy(restorer);
        self.await_original();
    }

    fn restore_file_beside_original(&mut self) -> Option<Sides> {
        let backup = self.back_up(Duration::ZERO)?.info.id.clone();
        let (servers, agents): (Vec<u8>, Vec<u8>) =
            self.list_running().into_iter().partition(|one| self.machine(*one).record.is_member_server());
        // A spare would become a server of the copy, and only a person may move a server's data aside.
        for agent in &agents {
            Arc::make_mut(&mut self.settings[usize::from(*agent) - 1]).role = WantedRole::Agent;
        }
        for server in &servers {
            self.stop(*server, Crash::Power);
            self.machine(*server).back = self.now + DAY;
        }
        self.cloud.get_or_insert_default().has_presumed_loss = true;

        self.launch_without_store(1);
        let restorer = self.machines.last()?.number;
        Arc::make_mut(&mut self.settings[usize::from(restorer) - 1]).role = WantedRole::Auto;
        self.pass(2 * MINUTE);
        self.order_file_restore(restorer, &backup, true);
        self.await_state("the agents work in the restored cluster", |world| {
            let has_followed = |one: &u8| {
                let record = &world.machines[usize::from(*one) - 1].record;
                record.era == 2 && record.role() == Some(Role::Agent) && world.kubelet_reaches(*one).is_some()
            };
            world.api(restorer).is_some() && agents.iter().all(has_followed)
        });
        // A crash of the restorer would come at an unknown time, and outlast its grace.
        self.heals.get_or_insert_default().crash_at = None;
        Some(Sides { servers, agents, restorer })
    }

    fn switch_on(&mut self, numbers: &[u8]) {
        for number in numbers {
            self.machine(*number).back = self.now;
        }
    }

    fn await_original(&mut self) {
        self.await_state("the original is whole, and no alarm remains", |world| {
            let mut running = world.machines.iter().filter(|machine| !machine.gone);
            world.is_whole() && running.all(|machine| machine.record.era == 1 && !has_alarm(machine))
        });
    }
}
