//! One history of an adoption: another tool's cluster is watched and taken over while machines fail.

use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::adoption::{AdoptRequest, AdoptionSeen, Readiness};
use muster_core::decide::gate::may_start_watched;
use muster_core::decide::{K3sWanted, Readings};
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::k3s::gate::GateFacts;
use muster_core::types::AdoptionStep::{self, Done, Reverting, Switching, Trying, Watching};
use muster_core::types::{CaHash, Known, Switch, Unread};

use crate::dice::Dice;
use crate::healing::{FORMATION_TIMEOUT, one, tell_ends, until};
use crate::history::{History, Script};
use crate::machine::{Crash, Data};
use crate::one::One;
use crate::scene::Heals;
use crate::world::World;

/// Whose unit and settings k3s has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Files {
    /// The other tool's, before they ask the gate.
    Unguarded,
    Theirs,
    /// Some of each. Whichever unit is there asks the gate.
    Mixed,
    Musters,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    Sqlite,
    /// etcd has a log, and lacks some keys.
    Copying,
    Etcd,
}

/// A machine's k3s that another tool has installed.
#[derive(Debug)]
pub struct Installed {
    files: Files,
    store: Store,
    /// Whether its unit asks for the move to etcd.
    moves: bool,
    request: AdoptRequest,
    /// The step whose files were changed last, and the generation of the agent that did so.
    work: Option<(AdoptionStep, u64)>,
    /// Whether k3s comes up with other flags under Muster.
    differs: bool,
    /// Whether it was stopped in its turn, and does not serve again yet.
    away: bool,
}

fn there(is: bool) -> Known<()> {
    if is { Known::Yes(()) } else { Known::Absent }
}

impl Installed {
    fn disk(&self) -> (Known<()>, Known<()>) {
        (there(self.store != Store::Sqlite), there(self.store != Store::Etcd))
    }
}

/// Runs a history. The seed chooses one server on sqlite, or three and an agent, of which one may fail its trial.
pub fn run(script: Script) -> History {
    let mut dice = Dice::new(script.seed.wrapping_mul(0x2545_f491_4f6c_dd1d));
    let (servers, machines, store) =
        if script.seed.is_multiple_of(3) { (1, 1, Store::Sqlite) } else { (3, 4, Store::Etcd) };
    let mut group: Vec<_> =
        (0..machines).map(|at| one(usize::from(at), servers, script, &mut dice)).collect();
    for settings in &mut group {
        settings.floating_address = None;
        settings.seeds.retain(|_| machines > 1);
    }
    let mut world = World::new(script.seed, group, script.control, script.tell);
    (world.heals, world.outage) = (Some(Heals::default()), Duration::from_secs(5));
    (1..=machines).for_each(|number| world.start(number));
    let adopted = until(&mut world, FORMATION_TIMEOUT, |_| {}, World::is_whole).and_then(|_| {
        let (members, voters) = (world.etcds[0].members.clone(), world.voters());
        world.forget_muster(store);
        if let Some(installed) = &mut world.machine(voters[voters.len() / 2]).installed {
            installed.differs = script.seed % 3 == 2;
        }
        if let Some(heals) = &mut world.heals {
            (heals.begun, heals.crash_at) = (true, script.calm.flatten());
        }
        let mut faults = if script.calm.is_none() { dice.below(4) } else { 0 };
        let each = |world: &mut World| {
            if faults > 0 && dice.chance(30) {
                faults -= 1;
                let crash = if dice.chance(500) { Crash::Power } else { Crash::Agent };
                world.stop(1 + dice.below(machines.into()) as u8, crash);
            }
            world.come_back();
            world.operate_adoption(voters[0]);
        };
        let is_done = |world: &World| {
            let is_musters =
                |number: u8| world.installed(number).is_some_and(|k3s| k3s.files == Files::Musters);
            world.is_whole()
                && (1..=machines).all(|number| is_musters(number) && world.step_of(number) == Some(Done))
        };
        let took = until(&mut world, Duration::from_secs(1_800), each, is_done);
        if world.etcds.len() > 1 || world.etcds[0].members != members {
            world.broken(|| "the adoption has changed the cluster's members".to_owned());
        }
        took
    });
    tell_ends(&mut world);
    History {
        seed: script.seed,
        violation: world.violation,
        stuck: adopted.is_none(),
        lost_quorum: false,
        too_few: false,
        formed_at: adopted.map(|after| after.as_secs_f64()),
        effects: world.heals.as_ref().map_or(0, |heals| heals.points),
        filled_ms: Vec::new(),
        decided_ms: None,
        story: world.story.unwrap_or_default(),
        turns: world.turns,
        coverage: world.coverage,
    }
}

impl World {
    fn installed(&self, number: u8) -> Option<&Installed> {
        self.machines[usize::from(number) - 1].installed.as_ref()
    }

    fn step_of(&self, number: u8) -> Option<AdoptionStep> {
        Some(self.machines[usize::from(number) - 1].disk.record.adoption.as_ref()?.step)
    }

    /// Leaves a running cluster in which every machine has a new ledger, and the request to watch it.
    pub fn forget_muster(&mut self, store: Store) {
        let cluster = self.current();
        self.truth.forget_clusters();
        self.packets.clear();
        self.etcds[cluster].kube.nodes.values_mut().for_each(|node| node.identity = None);
        let first = self.voters()[0];
        for number in 1..=self.machines.len() as u8 {
            self.invite(number, self.etcds[cluster].ca.clone(), store, number == first);
        }
    }

    fn invite(&mut self, number: u8, ca: CaHash, store: Store, first: bool) {
        self.stop(number, Crash::Agent);
        let (bare, voter) = (self.bare(number), self.truth.new_voter(None));
        let machine = self.machine(number);
        let role = if matches!(machine.disk.data, Data::Server { .. }) { Role::Server } else { Role::Agent };
        (machine.disk.identity, machine.voter, machine.record) =
            (bare.identity, voter, Arc::clone(&bare.record));
        (machine.disk.record, machine.ears) = (bare.record, Default::default());
        machine.installed = Some(Installed {
            files: Files::Unguarded,
            store,
            moves: false,
            request: AdoptRequest::Watch { role, ca, first, sqlite: store == Store::Sqlite },
            work: None,
            differs: false,
            away: false,
        });
    }

    /// `muster adopt --undo`: k3s keeps running without Muster, until the machine is invited again.
    pub fn undo_adoption(&mut self, number: u8) {
        self.invite(number, self.etcds[self.current()].ca.clone(), Store::Etcd, false);
        let invited = self.now + Duration::from_secs(120);
        let machine = self.machine(number);
        (machine.agent_again, machine.healer.leave, machine.words) =
            (Some(invited), None, Default::default());
        (machine.maintenance.program, machine.maintenance.keys_request) = Default::default();
    }

    /// Lets k3s finish its copy, and does what `muster why` asks of the operator at the first server.
    fn operate_adoption(&mut self, first: u8) {
        for number in 1..=self.machines.len() as u8 {
            let serves = self.api(number).is_some();
            let Some(installed) = &mut self.machine(number).installed else { return };
            installed.away &= !serves;
            if serves && installed.store == Store::Copying {
                installed.store = Store::Etcd;
            }
        }
        let all: Option<Vec<_>> =
            self.machines.iter().map(|machine| machine.record.adoption.clone()).collect();
        let Some(all) = all.filter(|all| all.iter().all(|one| matches!(one.step, Watching | Done))) else {
            return;
        };
        if all[0].sqlite {
            return self.forget_muster(Store::Sqlite);
        }
        let order = all.iter().map(|one| one.order).max().unwrap_or(0);
        if order == 0 || all.iter().any(|one| one.order == order && one.failed.is_some()) {
            for (machine, adoption) in self.machines.iter_mut().zip(&all) {
                let Some(installed) = &mut machine.installed else { return };
                installed.differs &= adoption.failed.is_none();
                if machine.number == first {
                    installed.request = AdoptRequest::TakeOver { order: order + 1 };
                }
            }
        }
    }

    /// In an overlap, a machine that was taken over becomes an ordinary one.
    pub fn follow_adoption(&mut self) {
        for machine in &mut self.machines {
            let is_done = machine.record.adoption.as_ref().is_some_and(|adoption| adoption.step == Done);
            machine.installed.take_if(|_| is_done || machine.gone);
        }
    }

    /// Runs `muster adopt --take-over`, again after a failure. Returns whether every machine was taken over.
    pub fn pursue_take_over(&mut self) -> bool {
        let all = self.machines.iter().filter_map(|one| one.record.adoption.as_ref());
        let order = all.map(|one| one.order).max().unwrap_or(0);
        let mut has_ended = true;
        for machine in &mut self.machines {
            let Some(installed) = &mut machine.installed else { continue };
            has_ended = false;
            if machine.record.adoption.as_ref().is_some_and(|own| own.order == 0 || own.failed.is_some()) {
                installed.request = AdoptRequest::TakeOver { order: order + 1 };
            }
        }
        has_ended
    }

    /// The answer to a start of k3s, if its unit is not simply Muster's.
    pub fn gate_of_adoption(&mut self, number: u8, role: K3sRole, mut facts: GateFacts) -> Option<bool> {
        let installed = self.machine(number).installed.as_mut().filter(|k3s| k3s.files != Files::Musters)?;
        (facts.disk.wal, facts.disk.sqlite) = installed.disk();
        let starts = installed.files == Files::Unguarded || may_start_watched(role, &facts).is_ok();
        let is_half = installed.files == Files::Mixed || installed.store == Store::Copying;
        if starts && installed.moves && installed.store == Store::Sqlite {
            installed.store = Store::Copying;
        }
        if starts && is_half {
            self.broken(|| format!("node{number} starts k3s with half of its files or data"));
        }
        Some(starts)
    }

    pub fn look_at_adoption(&mut self, number: u8, seen: &mut Readings) {
        let (step, generation) = (seen.record.pending_adoption_step(), seen.record.generation);
        let Some(installed) = &mut self.machine(number).installed else { return };
        installed.work.take_if(|work| (Some(work.0), work.1) != (step, generation));
        let readiness = match seen.k3s.ready {
            Known::Yes(true) if installed.differs && step == Some(Trying(Switch::Service)) => {
                Readiness::Blocked("k3s started with other flags".to_owned())
            }
            Known::Yes(true) => Readiness::Ready,
            _ => Readiness::Unknown(Unread::new("k3s's flags", "no answer")),
        };
        let ((wal, sqlite), work) = (installed.disk(), installed.work.map(|_| Ok(())));
        let request = Some(installed.request.clone());
        seen.adoption =
            AdoptionSeen { request, readiness, wal, sqlite, last_result: work, ..AdoptionSeen::default() };
    }

    /// Checks that a server is stopped only while no other one is away for its turn.
    pub fn check_turn(&mut self, number: u8) {
        let voters = self.voters();
        if !voters.contains(&number) {
            return;
        }
        // No spare is promoted before the servers are taken over, so the operator accepts this outage.
        if voters.len() < 3 {
            self.note_fault();
        }
        let is_away =
            |other: &&u8| self.installed(**other).is_some_and(|k3s| k3s.away) && self.api(**other).is_none();
        if let Some(other) = voters.iter().filter(|other| **other != number).find(is_away) {
            self.broken(|| format!("node{number} is stopped while node{other} is away for its turn"));
        }
        if let Some(installed) = &mut self.machine(number).installed {
            installed.away = true;
        }
    }
}

impl One<'_> {
    /// Changes k3s's files for the ledger's step. A crash may fall in the middle.
    pub fn adopt(&mut self, wanted: K3sWanted) -> Outcome {
        let record = Arc::clone(&self.world.machine(self.number).record);
        let (Some(step), Some(installed)) =
            (record.pending_adoption_step(), &mut self.world.machine(self.number).installed)
        else {
            return Outcome::Failed("no adoption is under way".to_owned());
        };
        if installed.work.is_some() {
            return Outcome::AlreadySo;
        }
        if matches!(step, Switching(Switch::Service) | Reverting(Switch::Service)) {
            installed.files = Files::Mixed;
        }
        if self.heal_point(true) {
            return Outcome::Failed("power cut".to_owned());
        }
        if step == Switching(Switch::Service) {
            self.configure(wanted);
        } else {
            self.world.machine(self.number).maintenance.settings.revert();
        }
        let Some(installed) = &mut self.world.machine(self.number).installed else { return Outcome::Done };
        installed.files = if step == Switching(Switch::Service) { Files::Musters } else { Files::Theirs };
        installed.moves = step == Switching(Switch::Datastore);
        if step == Reverting(Switch::Datastore) && installed.store == Store::Copying {
            installed.store = Store::Sqlite;
        }
        installed.work = Some((step, record.generation));
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use crate::history::{Kind, Script, run};
    use crate::machine::Crash;
    use crate::run::run_all;

    fn script(seed: u64) -> Script {
        Script { kind: Kind::Adopting, ..Script::of(seed) }
    }

    #[test]
    fn an_adoption_survives_a_crash_at_every_step() {
        for seed in 0..3 {
            let steps = run(Script { calm: Some(None), ..script(seed) }).effects as usize;
            assert!(steps > 15, "{steps} steps");
            let crash = |place: usize| (1 + place as u64 / 2, [Crash::Agent, Crash::Power][place % 2]);
            let totals =
                run_all(2 * steps, 2, &|place| Script { calm: Some(Some(crash(place))), ..script(seed) });
            assert!(totals.is_clean(), "seed {seed}: {:?} {:?}", totals.violations, totals.stuck);
        }
    }

    #[test]
    fn an_adoption_ends_whichever_machines_fail() {
        let totals = run_all(30, 2, &|place| script(place as u64));
        assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
    }
}
