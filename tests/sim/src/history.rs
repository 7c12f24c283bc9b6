//! One history: a group of machines, a script of faults, and then a fault-free period ("peace") in which all
//! machines must come to rest.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use muster_core::config::{BinarySource, K3sSettings, Seed, Settings, Timing};
use muster_core::founding::quorum::votes_for_listed_founders;
use muster_core::gossip::WantedRole;
use muster_core::identity::GroupToken;
use muster_core::types::{Instant, Phase, Secret};

use crate::checksum::Turns;
use crate::control::Control;
use crate::coverage::Coverage;
use crate::dice::Dice;
use crate::faults::Budget;
use crate::machine::{Crash, address};
use crate::world::World;

pub const CLUSTER: &str = "sim";

/// The subject of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The founding of a cluster.
    Founding,
    /// A founding from the backup of a lost cluster, in groups of any size.
    Restoring,
    /// The healing of a cluster.
    Healing,
    /// The recovery from a lost quorum by operators.
    Recovery,
    /// The loss of servers in a cloud, without an operator.
    Losses,
    /// An upgrade of k3s in a serving cluster.
    Upgrading,
    /// The adoption of a cluster that another tool has installed.
    Adopting,
    /// Two procedures at once.
    Overlapping,
    /// A planned operation, while workers poll, vanish and return.
    Polling(crate::polling::Operation),
}

/// The parameters of a history.
#[derive(Debug, Clone, Copy)]
pub struct Script {
    pub seed: u64,
    /// The deliberate defect in the agents.
    pub control: Control,
    /// If set, there are no random faults, and at most one crash, after the given effect.
    pub calm: Option<Option<(u64, Crash)>>,
    /// Whether the story is kept.
    pub tell: bool,
    /// Datagram loss per mille in a history without random faults.
    pub loss: u64,
    /// Whether a member lies, in a history of founding.
    pub lies: bool,
    /// Whether the configuration lists the founders, in a history of founding.
    pub listed: bool,
    pub kind: Kind,
    /// For healing: play only this scene instead of random ones, with the crash point from [`Script::calm`].
    pub scene: Option<crate::scene::Scene>,
    /// For a recovery: play only this case, with the crash point set in the same way.
    pub case: Option<crate::recovery::Case>,
}

impl Script {
    /// The history of a seed.
    pub fn of(seed: u64) -> Self {
        Self {
            seed,
            control: Control::None,
            calm: None,
            tell: false,
            loss: 0,
            lies: false,
            listed: false,
            kind: Kind::Founding,
            scene: None,
            case: None,
        }
    }
}

/// The outcome of a history.
pub struct History {
    pub seed: u64,
    /// The story, if it was asked for.
    pub story: Vec<String>,
    /// The agents' decisions and effects, recorded while the story is kept.
    pub turns: Turns,
    /// The violated invariant.
    pub violation: Option<String>,
    /// Whether a machine still waits indefinitely after the faults have ended.
    pub stuck: bool,
    /// When every machine that was on served, in virtual seconds.
    pub formed_at: Option<f64>,
    /// Whether the faults destroyed a majority of the voters' disks. Waiting is correct in that case.
    pub lost_quorum: bool,
    /// Whether too few machines are left to vote. Waiting is correct in that case.
    pub too_few: bool,
    /// Effects, over all machines.
    pub effects: u64,
    /// The time from the permanent loss of a server until its replacement, in milliseconds.
    pub filled_ms: Vec<u64>,
    /// The time from a quorate view to the choice, without k3s's own time, in milliseconds.
    pub decided_ms: Option<u64>,
    pub coverage: Coverage,
}

impl History {
    /// One line at the end of the story.
    pub fn verdict(&self) -> String {
        let seed = self.seed;
        match (&self.violation, self.stuck, self.formed_at) {
            (Some(violation), _, _) => format!("seed {seed}: VIOLATED: {violation}"),
            (None, true, _) => format!("seed {seed}: someone is stuck"),
            (None, false, Some(at)) => format!("seed {seed}: everybody at rest after {at:.1} s"),
            (None, false, None) if self.lost_quorum => {
                format!("seed {seed}: a majority of the voters' disks was destroyed")
            }
            (None, false, None) if self.too_few => format!("seed {seed}: too few machines are left to vote"),
            (None, false, None) => format!("seed {seed}: no cluster, everybody parked"),
        }
    }
}

/// The time from the end of the faults until an operator steps in.
const OPERATOR_DELAY: Duration = Duration::from_secs(300);
/// The maximum length of the fault-free period.
const PEACE_TIMEOUT: Duration = Duration::from_secs(1_500);

/// Runs a history.
pub fn run(script: Script) -> History {
    match script.kind {
        Kind::Founding | Kind::Restoring => {}
        Kind::Healing => return crate::healing::run(script),
        Kind::Recovery => return crate::recovery::run(script),
        Kind::Losses => return crate::losses::run(script),
        Kind::Upgrading => return crate::release::run(script),
        Kind::Overlapping => return crate::overlap::run(script),
        Kind::Polling(operation) => return crate::polling::run(script, operation),
        Kind::Adopting => return crate::adoption::run(script),
    }
    let mut dice = Dice::new(script.seed.wrapping_mul(0x5851_f42d_4c95_7f2d));
    if script.listed || script.control == Control::UnlistedVote {
        return play(script, listed(script, &mut dice), dice);
    }
    let founders = [2, 3, 3, 3, 3, 3, 4, 5][dice.below(8) as usize];
    let restoring = script.kind == Kind::Restoring;
    // The store keeps a second cluster away where the bound on voters does not.
    let beyond = script.control == Control::BeyondBound
        || restoring && (dice.chance(500) || script.control != Control::None);
    let most = if beyond { 2 * founders + 1 } else { 2 * founders - 1 };
    let machines = if beyond { most } else { founders + dice.below((most - founders + 1) as u64) as usize };
    let group: Vec<Settings> = (0..machines).map(|at| settings(at, founders, &mut dice)).collect();
    play(script, Group { machines: group, spare: most - machines, beyond }, dice)
}

/// The machines at the start of a founding history.
struct Group {
    machines: Vec<Settings>,
    /// The number of further identities that may appear.
    spare: usize,
    /// Whether there are more voters than the bound allows, and the network is split in two.
    beyond: bool,
}

/// A group in which three to five machines are listed as founders and any number of others boots with them.
/// Two identities may be wiped or replaced.
fn listed(script: Script, dice: &mut Dice) -> Group {
    let listed = 3 + dice.below(3) as usize;
    let votes = votes_for_listed_founders(listed);
    let beyond = script.control == Control::UnlistedVote;
    let others = if beyond { 2 * votes } else { dice.below(9) as usize };
    let machines = (0..listed + others).map(|at| Settings {
        founders: votes,
        listed_founders: if beyond { BTreeSet::new() } else { (1..=listed as u8).map(address).collect() },
        ..settings(at, listed, dice)
    });
    Group { machines: machines.collect(), spare: 2, beyond }
}

/// Plays a history of founding.
fn play(script: Script, group: Group, mut dice: Dice) -> History {
    let Group { machines: group, spare, beyond } = group;
    let (machines, founders) = (group.len(), group[0].founders);
    let listed = group[0].listed_founders.len();
    let mut world = World::new(script.seed, group, script.control, script.tell);
    world.say(0, || match listed {
        0 => format!("{machines} machines, founders = {founders}"),
        listed => format!("{machines} machines, {listed} founders listed, {founders} votes"),
    });
    if script.kind == Kind::Restoring {
        world.open_store();
        // Machines watch the silence for this long, and the restore must begin while the faults last.
        for settings in &mut world.settings {
            std::sync::Arc::make_mut(settings).healing.grace = Duration::ZERO;
        }
    }
    let mut budget = Budget { identities: spare, disks: 0, machines: machines + spare + 1 };
    // Machines of one group come up within seconds, or one after another.
    let spread = [0, 2_000, 20_000][dice.below(3) as usize];
    let mut starts: Vec<(Instant, u8)> = (1..=machines as u8)
        .map(|number| (world.now + Duration::from_millis(dice.below(spread + 1)), number))
        .collect();
    starts.sort();
    starts.reverse();
    let mut trouble = world.now;
    if script.calm.is_none() {
        world.weather.loss = [0, 100, 300, 600][dice.below(4) as usize];
        world.weather.delay = [0, 0, 200, 600][dice.below(4) as usize];
        world.weather.longest = [100, 2_000, 10_000][dice.below(3) as usize];
        world.weather.twice = [0, 0, 200][dice.below(3) as usize];
        trouble += Duration::from_millis([0, 15_000, 40_000, 40_000][dice.below(4) as usize]);
        budget.disks = dice.below(3) as usize;
    }
    world.crash_at = script.calm.flatten();
    if script.calm.is_some() {
        world.weather.loss = script.loss;
        world.outage = Duration::from_millis([0, 20_000, 90_000][dice.below(3) as usize]);
    }
    if script.lies {
        world.begin_lies();
    }
    if beyond {
        trouble += Duration::from_secs(60);
        world.strike_halves();
    }
    trouble_time(&mut world, trouble, &mut starts, &mut budget, &mut dice);
    // Machines that were due to start later start when the faults end.
    let away = (script.calm.is_none() && dice.chance(60)).then(|| 1 + dice.below(machines as u64) as u8);
    let formed_at = peace(&mut world, &starts, away, &mut budget, script);
    let lost_quorum = formed_at.is_none() && world.lost_quorum();
    let too_few = formed_at.is_none() && world.too_few(founders);
    if formed_at.is_some() {
        world.check_rest();
        for machine in world.machines.iter().filter(|machine| machine.up) {
            let serving = machine.phase == Some(Phase::Serving);
            world.coverage.rest(if serving { "serving" } else { machine.rule() });
        }
    }
    for number in 1..=world.machines.len() as u8 {
        let machine = &world.machines[usize::from(number) - 1];
        let (up, gone, phase, rule) = (machine.up, machine.gone, machine.phase, machine.rule().to_owned());
        world.say(number, || match (gone, up, phase) {
            (true, _, _) => "in the end: destroyed".to_owned(),
            (_, false, _) => "in the end: off".to_owned(),
            (_, _, None) => "in the end: without an agent".to_owned(),
            (_, _, Some(phase)) => format!("in the end: {phase} {rule}"),
        });
        for why in world.machine(number).why.clone() {
            world.say(number, || format!("  {}: {}; next: {}", why.rule, why.detail, why.next));
        }
    }
    let served = world.machines.iter().any(|machine| machine.record.certificate.is_some());
    History {
        seed: script.seed,
        violation: world.violation,
        stuck: formed_at.is_none() && !lost_quorum && !too_few,
        lost_quorum,
        too_few,
        formed_at: formed_at.filter(|_| served),
        effects: world.effects,
        filled_ms: Vec::new(),
        decided_ms: world.decision.took().map(|took| took.as_millis() as u64),
        story: world.story.unwrap_or_default(),
        turns: world.turns,
        coverage: world.coverage,
    }
}

fn start_due(world: &mut World, starts: &mut Vec<(Instant, u8)>) {
    while starts.last().is_some_and(|(at, _)| *at <= world.now) {
        if let Some((_, number)) = starts.pop() {
            world.start(number);
        }
    }
}

fn trouble_time(
    world: &mut World,
    until: Instant,
    starts: &mut Vec<(Instant, u8)>,
    budget: &mut Budget,
    dice: &mut Dice,
) {
    let mut fault = world.now + Duration::from_millis(dice.below(6_000));
    while world.now < until && world.violation.is_none() {
        let start = starts.last().map_or(until, |(at, _)| *at);
        let next = world.next_event(until.min(fault).min(start)).max(world.now);
        world.step(next);
        start_due(world, starts);
        if world.now >= fault {
            world.strike(budget);
            fault = world.now + Duration::from_millis(1 + dice.below(6_000));
        }
    }
}

/// Runs the fault-free period: the network is repaired and all machines run, except one that may be kept off.
/// It ends when all have been at rest for ten seconds, or when they never can be.
fn peace(
    world: &mut World,
    starts: &[(Instant, u8)],
    away: Option<u8>,
    budget: &mut Budget,
    script: Script,
) -> Option<f64> {
    let mut starts = starts.to_vec();
    let began = world.now;
    let mut away = away.filter(|number| !world.machine(*number).gone);
    if let Some(number) = away {
        world.coverage.fault("founder-away");
        world.stop(number, Crash::Power);
    }
    world.say(0, || "peace".to_owned());
    let mut annulled = None;
    let mut look = world.now;
    let mut rest_since = None;
    while world.now < began + PEACE_TIMEOUT && world.violation.is_none() {
        if world.now >= look {
            look = world.now + Duration::from_millis(500);
            if script.calm.is_none() {
                starts.clear();
            }
            if starts.is_empty() {
                world.peace(away);
            }
            let silent = world.now > began + OPERATOR_DELAY;
            // At most two annulments: an era whose founder is also gone needs its own.
            if silent && annulled.is_none_or(|at| world.now > at + OPERATOR_DELAY) && world.founder_gone() {
                annulled = Some(world.now);
                world.annul();
            }
            if world.now > began + Duration::from_secs(60) {
                world.end_lies();
                let identities = &mut budget.identities;
                world.mend(world.now > began + OPERATOR_DELAY, || {
                    identities.checked_sub(1).map(|left| *identities = left).is_some()
                });
            }
            if silent {
                world.say_restorer_is_gone();
            }
            // The machine that was kept off returns, whether the group has made progress or has waited.
            if away.is_some() && world.now > began + 2 * OPERATOR_DELAY {
                away = None;
                rest_since = None;
            }
            // Only a restore from a backup can fix this, and no fault is left to make it worse.
            // The operator annuls a restored cluster whose founder is gone, and so begins such a restore.
            let is_restored_again = script.kind == Kind::Restoring && world.founder_gone();
            if world.now > began + Duration::from_secs(120) && world.lost_quorum() && !is_restored_again {
                return None;
            }
            if world.liar.is_none() && world.at_rest() && starts.is_empty() {
                let since = *rest_since.get_or_insert(world.now);
                if world.now >= since + Duration::from_secs(2) {
                    if away.take().is_none() {
                        return Some(since.since_origin().as_secs_f64() - 10.0);
                    }
                    rest_since = None;
                }
            } else {
                rest_since = None;
            }
        }
        let start = starts.last().map_or(look, |(at, _)| *at);
        let next = world.next_event(look.min(start)).max(world.now);
        world.step(next);
        start_due(world, &mut starts);
    }
    None
}

impl World {
    /// Splits the network in two from the start, for the control that needs it.
    fn strike_halves(&mut self) {
        for (at, cut) in self.cut.iter_mut().enumerate() {
            *cut = if at % 2 == 0 { 0x5555_5555 } else { 0xaaaa_aaaa };
        }
    }

    /// Whether too few candidates are left for a quorum, and no certificate is known.
    fn too_few(&self, founders: usize) -> bool {
        let mut voters: Vec<u8> = Vec::new();
        for machine in self.machines.iter().filter(|machine| machine.up) {
            let settings = &self.settings[usize::from(machine.number) - 1];
            let may = settings.may_found(machine.address()) && machine.phase != Some(Phase::Parked);
            if may && !voters.contains(&machine.disk.identity) {
                voters.push(machine.disk.identity);
            }
        }
        let known = self.machines.iter().any(|m| !m.gone && m.disk.record.certificate.is_some());
        !known && voters.len() < founders
    }
}

/// Settings of one machine of a group. They are the same for all, except sometimes the role.
pub fn settings(at: usize, founders: usize, dice: &mut Dice) -> Settings {
    let role = if at >= founders && dice.chance(100) { WantedRole::Agent } else { WantedRole::Auto };
    let defaults = muster_core::config::testing::settings(&[]);
    Settings {
        cluster: CLUSTER.to_owned(),
        servers: if founders > 3 { 5 } else { 3 },
        founders,
        role,
        founding_days: crate::door::window(),
        seeds: vec![Seed::Name("seed".to_owned(), 7846)],
        token: GroupToken::Cluster(Secret::new("simulated-token-of-no-use".to_owned())),
        state_dir: PathBuf::from("/nowhere"),
        run_dir: PathBuf::from("/nowhere"),
        k3s: K3sSettings {
            version: "v1.33.1+k3s1".to_owned(),
            is_version_explicit: true,
            sources: vec![BinarySource::Path(PathBuf::from("/nowhere"))],
            data_dir: PathBuf::from("/nowhere"),
            ..defaults.k3s
        },
        timing: Timing { nominee_patience_ms: 60_000, ..Timing::default() },
        ..defaults
    }
}
