//! Three servers rotate the token, roll a change out or reboot every machine, while their workers vanish and return.

use std::time::Duration;

use muster_core::config::revisions::Stage;
use muster_core::decide::heal::Order;
use muster_core::gossip::WantedRole;
use muster_core::order::State;
use muster_core::types::Instant;

use crate::dice::Dice;
use crate::healing::{FORMATION_TIMEOUT, one, tell_ends, until};
use crate::history::{History, Script};
use crate::machine::{Crash, Machine};
use crate::release::Releases;
use crate::revisions::Files;
use crate::scene::Heals;
use crate::world::World;

const SERVERS: [u8; 3] = [1, 2, 3];
const WORKERS: [u8; 3] = [4, 5, 6];
const NEVER: Instant = Instant::from_secs(1 << 40);
/// When a lost reboot must have been given up: Kubernetes needs 40 s to notice, and a reboot gets two minutes.
const LOST_REBOOT_PATIENCE: Duration = Duration::from_secs(190);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Operation {
    Rotation,
    Rollout,
    Reboot,
}

/// What becomes of a worker.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Reboots,
    /// It is off until the operation is over.
    Sleeps,
    Destroyed,
}

impl Fate {
    fn name(self) -> &'static str {
        match self {
            Self::Reboots => "worker-reboots",
            Self::Sleeps => "worker-sleeps",
            Self::Destroyed => "worker-destroyed",
        }
    }
}

/// When a fate strikes.
#[derive(Debug, Clone, Copy)]
enum Moment {
    At(Instant),
    /// When the worker goes down for its planned reboot.
    InItsTurn,
}

struct Group {
    world: World,
    dice: Dice,
    /// The fates that have not struck yet.
    fates: Vec<(Moment, u8, Fate)>,
    /// Whether the workers are spared, to show that planned steps alone raise no alarm.
    is_calm: bool,
}

pub fn run(script: Script, operation: Operation) -> History {
    let mut group = Group::new(script);
    let result = group.form().and_then(|()| match operation {
        Operation::Rotation => group.rotate(),
        Operation::Rollout => group.roll_out(),
        Operation::Reboot => group.reboot(),
    });

    let mut world = group.world;
    tell_ends(&mut world);
    History {
        seed: script.seed,
        formed_at: result.is_ok().then(|| world.now.since_origin().as_secs_f64()),
        violation: result.err(),
        stuck: false,
        lost_quorum: false,
        too_few: false,
        effects: world.effects,
        filled_ms: Vec::new(),
        decided_ms: None,
        story: world.story.unwrap_or_default(),
        turns: world.turns,
        coverage: world.coverage,
    }
}

impl Group {
    fn new(script: Script) -> Self {
        let mut dice = Dice::new(script.seed);
        let mut servers =
            Vec::from_iter((0..SERVERS.len()).map(|at| one(at, SERVERS.len(), script, &mut dice)));
        servers.iter_mut().for_each(|settings| settings.floating_address = None);
        let mut world = World::new(script.seed, servers, script.control, script.tell);
        world.hand_out_keys();
        (world.heals, world.releases) = (Some(Heals::default()), Some(Releases::without_flaw()));
        (world.has_workers, world.is_undisturbed, world.prompt) = (true, true, None);
        // These histories mostly wait, so in seven of eight the agents and controllers look less often.
        if !dice.chance(125) {
            (world.longest_doze, world.controller_interval) =
                (Duration::from_secs(12), Duration::from_secs(1));
        }
        for server in SERVERS {
            world.machine(server).maintenance.revisions = Some(Files::default());
        }
        Self { world, dice, fates: Vec::new(), is_calm: script.seed % 16 == 15 }
    }

    fn form(&mut self) -> Result<(), String> {
        self.wait("the servers form no cluster", World::is_whole)?;
        for _ in WORKERS {
            self.add_worker();
        }
        self.wait("the workers do not join", |world| {
            world.machines.iter().all(|one| one.maintenance.settings.has_good_ones()) && world.is_whole()
        })
    }

    /// Every worker that still exists gets the last token, and a machine that comes with the first token does not.
    fn rotate(&mut self) -> Result<(), String> {
        self.doom(&WORKERS[1..], 60);
        let quiet_seconds = self.dice.below(120);
        self.pass(quiet_seconds)?;

        let mut token = None;
        for _ in 0..=self.dice.below(3) {
            for server in SERVERS {
                if self.dice.chance(800) {
                    self.world.stop(server, Crash::Agent);
                }
                self.pass(4)?;
            }
            let new = self.world.rotate_token(SERVERS[0], false).ok_or("the rotation does not begin")?;
            self.wait("the rotation does not end", |world| {
                SERVERS.iter().all(|server| world.has_token(*server, &new))
            })?;
            token = Some(new);
        }
        let token = token.ok_or("no token was made")?;

        self.world.is_undisturbed = false;
        let stranger = self.add_worker();
        self.switch_workers_on();
        self.wait("a worker gets no token", |world| {
            let has_it = |worker: &u8| {
                world.machines[usize::from(*worker) - 1].gone || world.has_token(*worker, &token)
            };
            WORKERS.iter().all(has_it)
        })?;
        if self.world.knows_token(stranger, &token) {
            return Err("a stranger has the token".to_owned());
        }
        // Long enough for the servers to tell the other workers of a destroyed one, which they have forgotten.
        if self.dice.chance(60) { self.pass(300) } else { Ok(()) }
    }

    /// A good change is done whatever becomes of the workers, and those that return apply it.
    fn roll_out(&mut self) -> Result<(), String> {
        let server = self.world.voters()[0];
        self.world.propose_revision(server, "good");
        self.wait("the proposal is not accepted", |world| world.have_all_applied(1, Stage::Proposed))?;
        self.world.begin_proposed_revision(server);

        // Either all vanish before the servers have finished, or one stays and proves the change for the others.
        if self.dice.chance(300) {
            self.doom(&WORKERS, 120);
        } else {
            self.doom(&WORKERS[1..], 420);
        }
        self.wait("the change does not end", |world| world.find_final_state(server).is_some())?;
        if let Some(state) = self.world.find_final_state(server).filter(|state| **state != State::Done) {
            return Err(format!("a good change has failed: {state:?}"));
        }

        self.switch_workers_on();
        self.wait("a worker lacks the change", |world| {
            world.machines.iter().all(|one| one.gone || one.maintenance.settings.started.good == 1)
                && world.is_whole()
        })
    }

    /// A missing worker delays no reboot, unless it is lost in its own turn. That stops the others, with an alarm.
    fn reboot(&mut self) -> Result<(), String> {
        self.world.machines.iter_mut().for_each(|machine| machine.maintenance.needs_reboot = true);
        let first = self.dice.below(3) as usize;
        self.doom(&[WORKERS[first]], 300);
        if !self.is_calm && self.dice.chance(250) {
            let fate = [Fate::Sleeps, Fate::Destroyed][self.dice.below(2) as usize];
            self.fates.push((Moment::InItsTurn, WORKERS[(first + 1) % 3], fate));
        }

        let have_all_rebooted = |world: &World| {
            let is_done = |one: &Machine| is_away(one) || one.up && !one.maintenance.needs_reboot;
            world.machines.iter().all(is_done)
        };
        self.wait("the reboots do not end", |world| find_lost(world).is_some() || have_all_rebooted(world))?;
        if let Some(lost) = find_lost(&self.world) {
            self.world.coverage.fault("lost-in-its-turn");
            self.world.expect_lost_reboot(lost, LOST_REBOOT_PATIENCE);
            self.pass(LOST_REBOOT_PATIENCE.as_secs() + 10)?;
            SERVERS.into_iter().for_each(|server| self.world.stop(server, Crash::Agent));
            self.pass(20)?;
            self.world.lost_reboot = None;
        }

        self.switch_workers_on();
        // The operator deletes the Nodes of destroyed machines.
        let cluster = self.world.current();
        let World { machines, etcds, .. } = &mut self.world;
        etcds[cluster].kube.nodes.retain(|_, node| !machines[usize::from(node.number) - 1].gone);
        self.wait("the reboots do not continue", |world| have_all_rebooted(world) && world.is_whole())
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
        for worker in workers.iter().filter(|_| !self.is_calm) {
            let at = self.world.now + Duration::from_millis(self.dice.below(seconds * 1_000));
            let fate = [Fate::Reboots, Fate::Sleeps, Fate::Destroyed][self.dice.below(3) as usize];
            self.fates.push((Moment::At(at), *worker, fate));
        }
    }

    /// Plays until the condition has held for a while, or the time is up. Returns whether it has.
    fn play(&mut self, limit: Duration, is_so: impl Fn(&World) -> bool) -> Result<bool, String> {
        let Self { world, dice, fates, .. } = self;
        let each = |world: &mut World| {
            let now = world.now;
            let is_due = |(moment, worker, _): &mut (Moment, u8, Fate)| match moment {
                Moment::At(at) => *at <= now,
                Moment::InItsTurn => !world.machines[usize::from(*worker) - 1].up,
            };
            for (_, worker, fate) in Vec::from_iter(fates.extract_if(.., is_due)) {
                world.is_undisturbed = false;
                world.coverage.fault(fate.name());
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

/// Whether a machine stays off until the history switches it on, or for good.
fn is_away(machine: &Machine) -> bool {
    machine.gone || !machine.up && machine.back == NEVER
}

/// The machine that has the turn to reboot, and does not come back.
fn find_lost(world: &World) -> Option<u8> {
    let ordered =
        world.etcds[world.current()].kube.nodes.values().filter(|node| node.order == Some(Order::Reboot));
    ordered.map(|node| node.number).find(|number| is_away(&world.machines[usize::from(*number) - 1]))
}
