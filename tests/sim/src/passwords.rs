//! A change of k3s's passwords. The invariant: a server never starts with a password for which its etcd has
//! no keys.

use std::collections::BTreeSet;

use muster_core::control_loop::Outcome;
use muster_core::decide::{Observed, Readings};
use muster_policies::passwords::{PasswordStep, PasswordsSeen, choose_password_for_files};

use crate::features::view_of;
use crate::machine::Data;
use crate::world::World;

const OLD: &str = "old";
const NEW: &str = "new";

/// The passwords of one machine. `false` stands for the old password.
#[derive(Debug, Default)]
pub struct Passwords {
    pub knows_new: bool,
    /// The password for the next configuration.
    chosen: bool,
    configured: bool,
    running: bool,
    /// The entries in its own etcd, as of the last time that it served.
    on_disk: Entries,
}

/// Which passwords have an entry in etcd.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Entries {
    #[default]
    Old,
    Both,
    New,
}

impl Entries {
    fn has(self, new: bool) -> bool {
        self != if new { Self::Old } else { Self::New }
    }
}

fn id(new: bool) -> String {
    if new { NEW } else { OLD }.to_owned()
}

impl World {
    /// Every machine has received a token with new passwords, and so has every later one.
    pub fn rotate_passwords(&mut self) {
        self.machines.iter_mut().for_each(|machine| machine.maintenance.passwords.knows_new = true);
    }

    pub fn has_new_passwords(&self) -> bool {
        self.etcds.iter().any(|etcd| etcd.kube.entries == Entries::New)
    }

    pub fn observe_passwords(&mut self, number: u8, seen: &mut Readings) {
        let live = self.api(number).map(|cluster| self.etcds[cluster].kube.entries);
        // Only an overlap hands the token from machine to machine.
        let knows = |machine: &crate::machine::Machine| {
            machine.maintenance.passwords.knows_new && (self.overlap.is_none() || machine.number == number)
        };
        if !self.machines.iter().any(knows) {
            return;
        }
        let machine = self.machine(number);
        let own = &mut machine.maintenance.passwords;
        own.on_disk = live.unwrap_or(own.on_disk);
        let ids = |entries: Entries| {
            [false, true].into_iter().filter(|new| entries.has(*new)).map(id).collect::<BTreeSet<_>>()
        };
        seen.features.get_mut::<muster_policies::passwords::Passwords>().ids = Some(PasswordsSeen {
            in_token: vec![id(true), id(false)],
            configured: machine.disk.config.is_some().then(|| id(own.configured)),
            running: matches!(machine.disk.data, Data::Server { .. }).then(|| id(own.running)),
            in_etcd: live.map(ids),
        });
    }

    pub fn choose_password(&mut self, number: u8, seen: &Observed) {
        self.machine(number).maintenance.passwords.chosen =
            choose_password_for_files(view_of(seen)) == Some(NEW);
    }

    /// Writes the chosen password into k3s's files. Returns whether they changed.
    pub fn configure_password(&mut self, number: u8) -> bool {
        let own = &mut self.machine(number).maintenance.passwords;
        std::mem::replace(&mut own.configured, own.chosen) != own.chosen
    }

    pub fn start_with_password(&mut self, number: u8) {
        let Data::Server { cluster, .. } = self.machine(number).disk.data else { return };
        let live = self.etcds[cluster].kube.entries;
        let is_member = self.machine(number).disk.record.is_member_server();
        let own = &mut self.machine(number).maintenance.passwords;
        if !is_member {
            own.on_disk = live;
        }
        own.running = own.configured;
        if !own.on_disk.has(own.running) || !live.has(own.running) {
            self.broken(|| format!("node{number} starts with a password that etcd does not have"));
        }
    }

    pub fn change_passwords(&mut self, number: u8, step: &PasswordStep) -> Outcome {
        let Some(cluster) = self.api(number) else { return Outcome::Failed("no answer".to_owned()) };
        let entries = &mut self.etcds[cluster].kube.entries;
        *entries = match (step, *entries) {
            (PasswordStep::AddPassword, Entries::Old) => Entries::Both,
            (PasswordStep::RemoveOldPasswords, Entries::Both) => Entries::New,
            _ => return Outcome::AlreadySo,
        };
        self.say(number, || format!("k3s's passwords: {step:?}"));
        let runs_old = |voter: &u8| !self.machines[usize::from(*voter) - 1].maintenance.passwords.running;
        if let Some(voter) = self.voters().into_iter().find(runs_old).filter(|_| self.has_new_passwords()) {
            self.broken(|| format!("the old password is deleted while node{voter} runs with it"));
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use crate::history::{Kind, Script, run};
    use crate::machine::Crash;
    use crate::run::run_all;

    #[test]
    fn a_change_of_the_passwords_survives_a_crash_at_every_step() {
        // New passwords, without other faults.
        let script = Script { kind: Kind::Upgrading, ..Script::of(28) };
        let history = run(Script { tell: true, ..script });
        assert!(history.story.iter().any(|line| line.contains("RemoveOldPasswords")), "{:#?}", history.story);
        let crashes = [Crash::Agent, Crash::Power];
        let totals = run_all(2 * history.effects as usize, 2, &|place| Script {
            calm: Some(Some((1 + place as u64 / 2, crashes[place % 2]))),
            ..script
        });
        assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
    }
}
