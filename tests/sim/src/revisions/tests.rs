//! A change of the cluster's settings, with a crash before and after each of its writes in turn.

use muster_core::gossip::WantedRole;

use super::*;
use crate::dice::Dice;
use crate::healing::{FORMATION_TIMEOUT, one, until};
use crate::history::Script;
use crate::release::Releases;
use crate::scene::Heals;

const MACHINES: u8 = 4;

impl World {
    fn wait_for_receipt(&mut self, server: u8, what: &str) -> State {
        until(self, STEP_LIMIT, World::come_back, |world: &World| world.find_final_state(server).is_some());
        assert_eq!(self.violation, None, "{what}");
        self.find_final_state(server).unwrap_or_else(|| panic!("{what}: no final receipt")).clone()
    }

    /// Waits until every machine has applied a copy at this stage, or fails the test.
    fn wait_for_stage(&mut self, number: u64, stage: Stage, what: &str) {
        let is_there = |world: &World| world.have_all_applied(number, stage);
        let took = until(self, Duration::from_secs(1_500), World::come_back, is_there);
        let all: Vec<_> = self.machines.iter().map(|one| (files(one), &one.why)).collect();
        assert!(
            took.is_some() && self.violation.is_none(),
            "{what}: {stage:?}: {:?}: {all:#?}",
            self.violation
        );
    }
}

/// Plays one change, and returns the number of moments at which each machine could have crashed.
fn play(key: &str, crash: Option<(u8, usize, Crash)>) -> Vec<usize> {
    let (script, mut dice, what) = (Script::of(1), Dice::new(1), format!("{key}, {crash:?}"));
    let mut group: Vec<_> = (0..MACHINES).map(|at| one(usize::from(at), 3, script, &mut dice)).collect();
    for settings in &mut group {
        (settings.role, settings.floating_address) = (WantedRole::Auto, None);
    }
    let mut world = World::new(script.seed, group, script.control, script.tell);
    world.hand_out_keys();
    (world.heals, world.releases, world.prompt) =
        (Some(Heals::default()), Some(Releases::without_flaw()), None);
    for number in 1..=MACHINES {
        world.machine(number).maintenance.revisions = Some(Files::default());
        world.revisions(number).disk.crashes_at =
            crash.filter(|(on, ..)| *on == number).map(|(_, at, crash)| (at, crash));
        world.start(number);
    }
    let has_way_back = |one: &Machine| one.maintenance.settings.has_good_ones();
    let is_formed = |world: &World| world.is_whole() && world.machines.iter().all(has_way_back);
    until(&mut world, FORMATION_TIMEOUT, |_| {}, is_formed).unwrap();

    let server = world.voters()[0];
    let proposal = world.propose_revision(server, key);
    world.wait_for_stage(1, Stage::Proposed, &what);
    world.submit_revision(server, proposal.begin(Vec::new(), 0));
    let is_good = key == "good";
    world.wait_for_stage(1, if is_good { Stage::Done } else { Stage::Undone }, &what);
    assert_eq!(world.wait_for_receipt(server, &what) == State::Done, is_good, "{what}");
    for machine in &world.machines {
        let has = (machine.maintenance.settings.started, files(machine).disk.placed);
        assert_eq!(
            has,
            (Edits { good: is_good.into(), bad: false }, is_good.into()),
            "{what}: {}",
            machine.name
        );
    }

    let mut points: Vec<usize> = world.machines.iter().map(|machine| files(machine).disk.points).collect();
    let has_crashed = crash.is_some_and(|(on, at, _)| at <= points[usize::from(on) - 1]);
    if is_good && !has_crashed {
        let done = world.revisions(server).disk.stored.clone().unwrap();
        world.submit_revision(server, done.undo("a server", 0, Vec::new(), 0).unwrap());
        world.wait_for_stage(2, Stage::Done, &what);
        assert_eq!(world.wait_for_receipt(server, &what), State::Done, "{what}");
        for machine in &world.machines {
            assert_eq!(
                machine.maintenance.settings.started.good, 0,
                "{what}: {} lacks the undo",
                machine.name
            );
        }
        // For the other machines, an undo has the same writes as a change.
        points[usize::from(server) - 1] = world.revisions(server).disk.points;
    }
    points
}

fn crashes_at_every_step(key: &str) {
    for (number, points) in (1..).zip(play(key, None)) {
        assert!(points >= 12, "{points}");
        // The moment after one write differs from the moment before the next only in memory.
        for (at, crash) in (1..=points).zip([Crash::Agent, Crash::Power].into_iter().cycle()) {
            play(key, Some((number, at, crash)));
        }
    }
}

#[test]
fn a_good_change_and_its_undo_reach_every_machine_whatever_crashes() {
    crashes_at_every_step("good");
}

#[test]
fn a_bad_change_goes_back_on_every_machine_whatever_crashes() {
    crashes_at_every_step("bad");
}
