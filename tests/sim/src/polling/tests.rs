//! Three servers rotate the token or roll a change out, while their workers vanish and return.

use std::time::Duration;

use muster_core::config::revisions::Stage;
use muster_core::gossip::WantedRole;
use muster_core::order::State;
use muster_core::types::Instant;

use super::KnownFrom;
use crate::dice::Dice;
use crate::healing::{FORMATION_TIMEOUT, one, until};
use crate::history::Script;
use crate::machine::Crash;
use crate::release::Releases;
use crate::revisions::Files;
use crate::scene::Heals;
use crate::world::World;

const SERVERS: [u8; 3] = [1, 2, 3];
const WORKERS: [u8; 3] = [4, 5, 6];
const NEVER: Instant = Instant::from_secs(1 << 40);

/// What becomes of a worker.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Reboots,
    /// It is off until the operation is over.
    Sleeps,
    Destroyed,
}

struct History {
    world: World,
    dice: Dice,
    /// The fates that have not struck yet.
    fates: Vec<(Instant, u8, Fate)>,
}

/// The seeds to play. `MUSTER_SIM_WORKER_SEEDS=FIRST..END` selects others.
#[expect(clippy::disallowed_methods, reason = "a test takes no arguments")]
fn list_seeds() -> std::ops::Range<u64> {
    let chosen = std::env::var("MUSTER_SIM_WORKER_SEEDS").unwrap_or_else(|_| "0..24".to_owned());
    let (first, end) = chosen.split_once("..").unwrap();
    first.parse().unwrap()..end.parse().unwrap()
}

impl History {
    fn form(seed: u64, known_from: KnownFrom) -> Result<Self, String> {
        let (script, mut dice) = (Script::of(seed), Dice::new(seed));
        let mut group =
            Vec::from_iter((0..SERVERS.len()).map(|at| one(at, SERVERS.len(), script, &mut dice)));
        group.iter_mut().for_each(|settings| settings.floating_address = None);
        let mut world = World::new(seed, group, script.control, script.tell);
        world.hand_out_keys();
        (world.heals, world.releases) = (Some(Heals::default()), Some(Releases::without_flaw()));
        (world.workers, world.prompt) = (Some(known_from), None);
        for server in SERVERS {
            world.machine(server).maintenance.revisions = Some(Files::default());
        }

        let mut history = Self { world, dice, fates: Vec::new() };
        history.wait("the servers form no cluster", World::is_whole)?;
        for _ in WORKERS {
            history.add_worker();
        }
        history.wait("the workers do not join", |world| {
            world.is_whole() && world.machines.iter().all(|one| one.maintenance.settings.has_good_ones())
        })?;
        Ok(history)
    }

    /// Adds a worker with the cluster's first token.
    fn add_worker(&mut self) -> u8 {
        let mut settings = one(0, SERVERS.len(), Script::of(0), &mut self.dice);
        settings.role = WantedRole::Agent;
        let number = self.world.add(settings);
        let own = &mut self.world.machine(number).maintenance;
        (own.is_worker, own.revisions) = (true, Some(Files::default()));
        number
    }

    /// Gives these workers a fate that strikes within so many seconds.
    fn doom(&mut self, workers: &[u8], seconds: u64) {
        for worker in workers {
            let at = self.world.now + Duration::from_millis(self.dice.below(seconds * 1_000));
            let fate = [Fate::Reboots, Fate::Sleeps, Fate::Destroyed][self.dice.below(3) as usize];
            self.fates.push((at, *worker, fate));
        }
    }

    /// Plays until the condition has held for a while, or the time is up. Returns whether it has.
    fn play(&mut self, limit: Duration, is_so: impl Fn(&World) -> bool) -> Result<bool, String> {
        let Self { world, dice, fates } = self;
        let each = |world: &mut World| {
            let now = world.now;
            for (_, worker, fate) in fates.extract_if(.., |(at, ..)| *at <= now) {
                world.stop(worker, Crash::Power);
                let machine = world.machine(worker);
                match fate {
                    Fate::Reboots => machine.back = now + Duration::from_secs(5 + dice.below(120)),
                    Fate::Sleeps => machine.back = NEVER,
                    Fate::Destroyed => machine.gone = true,
                }
            }
            world.come_back();
            (1..=world.machines.len() as u8).for_each(|number| world.restart_for_token(number));
        };
        let took = until(world, limit, each, is_so);
        world.violation.clone().map_or(Ok(took.is_some()), Err)
    }

    fn pass(&mut self, seconds: u64) -> Result<(), String> {
        self.play(Duration::from_secs(seconds), |_| false).map(drop)
    }

    fn wait(&mut self, failure: &str, is_so: impl Fn(&World) -> bool) -> Result<(), String> {
        if self.play(2 * FORMATION_TIMEOUT, is_so)? {
            return Ok(());
        }
        Err(format!("{failure}: {:?}", Vec::from_iter(self.world.machines.iter().map(|one| one.rule()))))
    }

    fn switch_workers_on(&mut self) {
        self.fates.clear();
        for worker in WORKERS {
            self.world.machine(worker).back = Instant::ZERO;
        }
    }
}

/// Every worker that still exists gets the last token, and a machine that comes with the first token does not.
fn rotate(seed: u64, known_from: KnownFrom) -> Result<(), String> {
    let mut history = History::form(seed, known_from)?;
    history.doom(&WORKERS[1..], 60);
    let quiet_seconds = history.dice.below(120);
    history.pass(quiet_seconds)?;

    let mut token = None;
    for _ in 0..=history.dice.below(3) {
        for server in SERVERS {
            if history.dice.chance(800) {
                history.world.stop(server, Crash::Agent);
            }
            history.pass(4)?;
        }
        let new = history.world.rotate_token(SERVERS[0], false).ok_or("the rotation does not begin")?;
        history.wait("the rotation does not end", |world| {
            SERVERS.iter().all(|server| world.has_token(*server, &new))
        })?;
        token = Some(new);
    }
    let token = token.ok_or("no token was made")?;

    let stranger = history.add_worker();
    history.switch_workers_on();
    history.wait("a worker gets no token", |world| {
        WORKERS
            .iter()
            .all(|worker| world.machines[usize::from(*worker) - 1].gone || world.has_token(*worker, &token))
    })?;
    if history.world.knows_token(stranger, &token) {
        Err("a stranger has the token".to_owned())
    } else {
        Ok(())
    }
}

/// A good change is done whatever becomes of the workers, and those that return apply it.
fn roll_out(seed: u64) -> Result<(), String> {
    let mut history = History::form(seed, KnownFrom::Nodes)?;
    let server = history.world.voters()[0];
    let proposal = history.world.propose_revision(server, "good");
    history.world.wait_for_stage(1, Stage::Proposed, "the proposal");
    history.world.submit_revision(server, proposal.begin(Vec::new(), 0));

    // Either all vanish before the servers have finished, or one stays and proves the change for the others.
    if history.dice.chance(300) {
        history.doom(&WORKERS, 120);
    } else {
        history.doom(&WORKERS[1..], 420);
    }
    history.wait("the change does not end", |world| world.find_final_state(server).is_some())?;
    if let Some(state) = history.world.find_final_state(server).filter(|state| **state != State::Done) {
        return Err(format!("a good change has failed: {state:?}"));
    }

    history.switch_workers_on();
    history.wait("a worker lacks the change", |world| {
        world.is_whole()
            && world.machines.iter().all(|one| one.gone || one.maintenance.settings.started.good == 1)
    })
}

fn list_failures(play: impl Fn(u64) -> Result<(), String>) -> Vec<String> {
    list_seeds().filter_map(|seed| Some(format!("seed {seed}: {}", play(seed).err()?))).collect()
}

#[test]
fn a_rotation_reaches_every_worker_that_returns() {
    let failures = list_failures(|seed| rotate(seed, KnownFrom::Nodes));
    assert!(failures.is_empty(), "{failures:#?}");
}

/// A check that cannot fail proves nothing.
#[test]
fn servers_that_know_workers_from_memory_alone_lock_some_out_and_take_dead_ones_for_ready() {
    let failures = list_failures(|seed| rotate(seed, KnownFrom::MemoryAlone));
    for fault in ["a worker gets no token", "takes the dead worker"] {
        assert!(failures.iter().any(|failure| failure.contains(fault)), "{fault}: {failures:#?}");
    }
}

#[test]
fn a_good_change_stays_while_workers_come_and_go() {
    let failures = list_failures(roll_out);
    assert!(failures.is_empty(), "{failures:#?}");
}
