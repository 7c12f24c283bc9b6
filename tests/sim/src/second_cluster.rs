//! A person restores a file while the original's servers are only switched off, or restores it twice.

use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::Observed;
use muster_core::gossip::WantedRole;
use muster_core::types::Rule;

use crate::control::Control;
use crate::dice::Dice;
use crate::healing::until;
use crate::machine::{Crash, Machine};
use crate::world::World;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

/// A backup that a person has saved, and the machines of its cluster.
struct Original {
    file: String,
    servers: Vec<u8>,
    agents: Vec<u8>,
}

fn has_alarm(machine: &Machine) -> bool {
    machine.why.iter().any(|why| why.has_any_rule(&[Rule::TwoClusters, Rule::AnnulmentRefused]))
}

/// Hides that the servers of other clusters serve.
fn overlook_rivals(seen: &mut Observed) {
    let own = (&seen.record.certificate, &seen.record.recovery);
    for peer in Arc::make_mut(&mut seen.peers).peers.values_mut() {
        if (&peer.claim.certificate, &peer.claim.recovery) != own {
            peer.claim_mut().api = None;
        }
    }
}

impl World {
    /// Once the copy is gone, the agents return, and no alarm remains. A second drill may follow, at once or after the
    /// original has run again. The first copy may boot once more before it is wiped.
    pub fn drill_with_file(&mut self, dice: &mut Dice) {
        let Some(original) = self.save_file() else { return };
        let copy = self.restore_while_off(&original);
        if self.control == Control::UseUnrecorded || dice.chance(500) {
            self.boot_copy_again(copy, &original);
        }
        self.destroy(copy);

        if dice.chance(700) {
            if dice.chance(600) {
                self.resume(&original);
            }
            let copy = self.restore_while_off(&original);
            self.destroy(copy);
        }
        self.resume(&original);
    }

    /// The drill ends, and its copy is only switched off. When it boots next to the serving original, the original
    /// keeps the address and the agents.
    fn boot_copy_again(&mut self, copy: u8, original: &Original) {
        let Original { servers, agents, .. } = original;
        self.pass(MINUTE);
        self.stop(copy, Crash::Power);
        self.machine(copy).back = self.now + DAY;
        self.switch_on(servers);
        self.await_state("the original serves with its agents", |world| {
            servers.iter().all(|one| world.api(*one).is_some())
                && agents.iter().all(|one| world.is_with(*one, servers[0]))
        });
        self.pass(MINUTE);

        self.switch_on(&[copy]);
        self.await_state("the copy serves again", |world| world.api(copy).is_some());
        self.expect_alarm(&[servers.as_slice(), &[copy]].concat());
        let floats = self.settings[0].floating_address.is_some();
        let is_address_kept = !self.machine(copy).is_in_election()
            && (!floats || servers.iter().any(|one| self.machine(*one).is_in_election()));
        if !is_address_kept || agents.iter().any(|one| self.is_with(*one, copy)) {
            self.broken(|| format!("the old copy on node{copy} displaces the serving cluster"));
        }
    }

    /// Both sides raise the alarm, and the restored cluster keeps the address and the agents, also while it reboots.
    pub fn return_after_file(&mut self) {
        let Some(original) = self.save_file() else { return };
        let restorer = self.restore_while_off(&original);
        let servers = &original.servers;
        self.switch_on(servers);
        self.await_state("the original serves", |world| servers.iter().all(|one| world.api(*one).is_some()));
        self.expect_alarm(&[servers.as_slice(), &[restorer]].concat());
        self.reboot_winner(restorer, servers, &original.agents);

        self.destroy(restorer);
        self.resume(&original);
    }

    /// The original is destroyed, and a person restores its file a second time.
    pub fn restore_file_twice(&mut self, dice: &mut Dice) {
        let Some(original) = self.save_file() else { return };
        let first = self.restore_while_off(&original);
        self.terminate(&original.servers);
        let second = self.launch_restorer();

        if dice.chance(300) {
            self.pass(Duration::from_secs(dice.below(10)));
            return self.expect_refusal(second, &original.file);
        }

        self.cut_off(&[second]);
        self.truth.allow_second_restore(2);
        self.order_file_restore(second, &original.file, true);
        self.await_state("the second copy serves", |world| world.api(second).is_some());
        self.cut.fill(0);
        self.expect_alarm(&[first, second]);

        let (winner, loser) =
            if self.machine(first).is_in_election() { (first, second) } else { (second, first) };
        if self.settings[0].floating_address.is_some() {
            if !self.machine(winner).is_in_election() {
                self.broken(|| "both copies have left the floating address".to_owned());
            }
            self.reboot_winner(winner, &[loser], &[]);
        }

        let (kept, given_up) = if dice.chance(500) { (winner, loser) } else { (loser, winner) };
        self.destroy(given_up);
        self.await_only_cluster(kept);
    }

    fn save_file(&mut self) -> Option<Original> {
        let file = self.back_up(Duration::ZERO)?.info.id.clone();
        let (servers, agents): (Vec<u8>, Vec<u8>) =
            self.list_running().into_iter().partition(|one| self.machine(*one).record.is_member_server());
        // A spare would become a server of the copy, and only a person may move a server's data aside.
        for agent in &agents {
            Arc::make_mut(&mut self.settings[usize::from(*agent) - 1]).role = WantedRole::Agent;
        }
        self.cloud.get_or_insert_default().has_presumed_loss = true;
        Some(Original { file, servers, agents })
    }

    fn launch_restorer(&mut self) -> u8 {
        self.launch_without_store(1);
        let restorer = self.machines.len() as u8;
        Arc::make_mut(&mut self.settings[usize::from(restorer) - 1]).role = WantedRole::Auto;
        restorer
    }

    /// Switches the original's servers off, and restores the file on a new machine. Returns that machine.
    fn restore_while_off(&mut self, original: &Original) -> u8 {
        for server in &original.servers {
            if self.machine(*server).up {
                self.stop(*server, Crash::Power);
            }
            self.machine(*server).back = self.now + DAY;
        }

        let restorer = self.launch_restorer();
        self.pass(2 * MINUTE);
        self.order_file_restore(restorer, &original.file, true);
        self.await_state("the agents work in the restored cluster", |world| {
            let has_followed =
                |one: &u8| world.is_with(*one, restorer) && world.kubelet_reaches(*one).is_some();
            world.api(restorer).is_some() && original.agents.iter().all(has_followed)
        });
        // A crash of the restorer would come at an unknown time, and outlast its grace.
        self.heals.get_or_insert_default().crash_at = None;
        restorer
    }

    /// Whether a machine is a member of this server's cluster.
    fn is_with(&self, number: u8, server: u8) -> bool {
        let [record, theirs] = [number, server].map(|one| &self.machines[usize::from(one) - 1].record);
        record.is_member() && record.certificate == theirs.certificate
    }

    /// A restorer that reaches a running cluster joins it instead.
    fn expect_refusal(&mut self, restorer: u8, file: &str) {
        self.order_file_restore(restorer, file, true);
        self.pass(2 * MINUTE);
        self.bucket().orders.clear();
        if self.recovers.as_ref().is_some_and(|recovers| recovers.serving().count() > 1) {
            self.broken(|| format!("node{restorer} has restored a file next to a cluster that it reaches"));
        }
    }

    fn expect_alarm(&mut self, servers: &[u8]) {
        self.pass(MINUTE);
        if let Some(quiet) = servers.iter().find(|one| !has_alarm(self.machine(**one))) {
            self.broken(|| format!("node{quiet} does not report the second cluster"));
        }
    }

    /// The other cluster must take neither the address nor the agents meanwhile.
    fn reboot_winner(&mut self, winner: u8, losers: &[u8], agents: &[u8]) {
        self.stop(winner, Crash::Power);
        self.machine(winner).back = self.now + Duration::from_secs(15);
        let check = |world: &mut World| {
            world.come_back();
            if let Some(one) = losers.iter().find(|one| world.machine(**one).is_in_election()) {
                world.broken(|| format!("node{one} of the other cluster competes for the floating address"));
            }
            if let Some(one) = agents.iter().find(|one| world.is_with(**one, losers[0])) {
                world.broken(|| format!("node{one} has gone to the other cluster"));
            }
        };
        until(self, MINUTE, check, |_| false);
    }

    fn switch_on(&mut self, numbers: &[u8]) {
        for number in numbers {
            self.machine(*number).back = self.now;
        }
    }

    fn resume(&mut self, original: &Original) {
        self.switch_on(&original.servers);
        self.await_only_cluster(original.servers[0]);
    }

    fn await_only_cluster(&mut self, server: u8) {
        self.await_state("one cluster is whole, and no alarm remains", |world| {
            let mut running = world.machines.iter().filter(|machine| !machine.gone);
            world.is_whole() && running.all(|one| world.is_with(one.number, server) && !has_alarm(one))
        });
    }

    /// Changes the observations of agents that are broken on purpose.
    pub fn break_precedence(&self, seen: &mut Observed) {
        let is_server = seen.record.is_member_server();
        match self.control {
            Control::RivalOverlooked | Control::SplitOverlooked if is_server => overlook_rivals(seen),
            Control::AgentStaysWithCopy if !is_server && seen.record.era > 1 => overlook_rivals(seen),
            Control::RivalForgotten if is_server => Arc::make_mut(&mut seen.record).prevailing = None,
            Control::UseUnrecorded => Arc::make_mut(&mut seen.heal).since.prevailing = None,
            Control::RestorerIsDeaf
                if seen.permission.open_request.is_some() || seen.record.restores_alone() =>
            {
                Arc::make_mut(&mut seen.peers).peers.clear();
            }
            _ => {}
        }
    }
}
