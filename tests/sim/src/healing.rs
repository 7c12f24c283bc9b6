//! One history of healing: a cluster forms and suffers faults. After the faults end, it must get all its
//! servers back.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::gossip::WantedRole;
use muster_core::types::Phase;

use crate::control::Control;
use crate::dice::Dice;
use crate::history::{History, Script, settings};
use crate::k3s::Etcd;
use crate::machine::{Crash, Data, Machine};
use crate::scene::{Heals, Scene};
use crate::world::World;

pub const FLOATING_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100));
pub const FORMATION_TIMEOUT: Duration = Duration::from_secs(600);
/// How long all machines must stay at rest.
pub const STABLE_PERIOD: Duration = Duration::from_secs(12);
/// The time from the end of the faults until an operator steps in.
const OPERATOR_DELAY: Duration = Duration::from_secs(420);
/// The maximum length of the fault-free period.
const PEACE_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Runs a history of healing.
pub fn run(script: Script) -> History {
    let mut dice = Dice::new(script.seed.wrapping_mul(0x2545_f491_4f6c_dd1d));
    let learner = script.control == Control::LearnerPending;
    let founders = if dice.chance(250) || learner { 5 } else { 3 };
    let spares = [0, 1, 1, 2][dice.below(4) as usize];
    let silent = script.control == Control::FreesSilent;
    let spares = if script.scene.is_some() || learner || silent { 2 } else { spares };
    let machines = founders + spares;
    let group: Vec<Settings> = (0..machines).map(|at| one(at, founders, script, &mut dice)).collect();
    let mut world = World::new(script.seed, group, script.control, script.tell);
    world.heals = Some(Heals { cloud: script.seed % 8 == 5, ..Heals::default() });
    world.say(0, || format!("{machines} machines, {founders} servers wanted"));
    for number in 1..=machines as u8 {
        world.start(number);
    }
    let formed = if learner {
        until_learning(&mut world)
    } else {
        until(&mut world, FORMATION_TIMEOUT, |_| {}, |world| world.is_whole())
    };
    let mut lost = false;
    let mut rested = None;
    if formed.is_some() {
        trouble(&mut world, script, &mut dice);
        (rested, lost) = peace(&mut world);
    }
    tell_ends(&mut world);
    let heals = world.heals.take().unwrap_or_default();
    History {
        seed: script.seed,
        violation: world.violation,
        stuck: rested.is_none() && !lost,
        lost_quorum: lost,
        too_few: false,
        formed_at: rested,
        effects: heals.points,
        filled_ms: heals.filled_ms,
        decided_ms: None,
        story: world.story.unwrap_or_default(),
        turns: world.turns,
        coverage: world.coverage,
    }
}

/// Settings of one machine, with short intervals.
pub fn one(at: usize, founders: usize, script: Script, dice: &mut Dice) -> Settings {
    let mut settings = settings(at, founders, dice);
    settings.servers = founders;
    if script.scene.is_some() {
        settings.role = WantedRole::Auto;
    }
    if script.control == Control::NoReplacement && at >= founders {
        settings.role = WantedRole::Agent;
    }
    settings.healing.grace = Duration::from_secs(30);
    settings.healing.promotion_timeout = Duration::from_secs(60);
    settings.healing.drain = Duration::from_secs(10);
    let floats = script.seed % 4 == 3
        || matches!(
            script.control,
            Control::AddressKept
                | Control::MoveUnannounced
                | Control::MemberIsStranger
                | Control::SplitOverlooked
                | Control::RivalForgotten
                | Control::UseUnrecorded
        );
    settings.floating_address = floats.then_some(FLOATING_ADDRESS);
    settings
}

/// Runs until a condition has held for a while. Returns how long that took, or `None` on timeout.
pub fn until(
    world: &mut World,
    most: Duration,
    mut each: impl FnMut(&mut World),
    is_so: impl Fn(&World) -> bool,
) -> Option<Duration> {
    let began = world.now;
    let mut look = began;
    let mut since = None;
    while world.now < began + most && world.violation.is_none() {
        if world.now >= look {
            look = world.now + Duration::from_millis(500);
            each(world);
            if is_so(world) {
                let since = *since.get_or_insert(world.now);
                if world.now >= since + STABLE_PERIOD {
                    return Some(since - began);
                }
            } else {
                since = None;
            }
        }
        let next = world.next_event(look).max(world.now);
        world.step(next);
    }
    None
}

/// Runs until three of five servers vote, the fourth is a learner, and the spares serve. A learner that the
/// certificate names has no order; an order would be waited for before the rule about learners is checked.
fn until_learning(world: &mut World) -> Option<Duration> {
    let began = world.now;
    while world.now < began + FORMATION_TIMEOUT && world.violation.is_none() {
        let learns = |etcd: &Etcd| {
            let learners = etcd.members.iter().filter(|member| member.learner).count();
            learners == 1 && etcd.members.len() == 4
        };
        let spare = |machine: &Machine| {
            machine.phase == Some(Phase::Serving) && matches!(machine.disk.data, Data::Agent { .. })
        };
        if world.etcds.iter().any(learns) && world.machines.iter().any(spare) {
            return Some(world.now - began);
        }
        let next = world.next_event(world.now + Duration::from_millis(500)).max(world.now);
        world.step(next);
    }
    None
}

fn trouble(world: &mut World, script: Script, dice: &mut Dice) {
    if let Some(heals) = &mut world.heals {
        heals.begun = true;
        heals.crash_at = script.calm.flatten();
    }
    world.outage = Duration::from_secs(5 + 60 * dice.below(2));
    if let Some(scene) = script.scene {
        world.play(scene, false);
        return;
    }
    // At random, this happens once in tens of thousands of histories.
    if script.control == Control::NoDoor {
        world.image_all_anew();
        return;
    }
    if matches!(script.control, Control::NoQuorumCheck | Control::NoReplacement) {
        world.play(Scene::Killed, false);
        if script.control == Control::NoQuorumCheck {
            world.pass(Duration::from_secs(20));
            world.play(Scene::Leaves, false);
        }
        return world.pass(Duration::from_secs(120));
    }
    if script.control == Control::LearnerPending {
        world.play(Scene::Killed, false);
        return;
    }
    // There are few agents, and they are rarely off long enough for Kubernetes to mark them as silent.
    if script.control == Control::FreesSilent {
        let agent = world.machines.iter().find(|machine| matches!(machine.disk.data, Data::Agent { .. }));
        let Some(number) = agent.map(|machine| machine.number) else { return };
        world.stop(number, Crash::Power);
        let end = world.now + Duration::from_secs(120);
        world.machine(number).back = end;
        while world.now < end && world.violation.is_none() {
            let event = world.next_event(end).max(world.now);
            world.step(event);
        }
        return;
    }
    if script.control == Control::MemberIsStranger {
        return world.play(Scene::HiddenHolderDies, false);
    }
    if script.control == Control::DamageAlike {
        return world.damage_servers(2);
    }
    // Chosen by the seed, not by the dice, so that all other seeds keep their histories.
    match script.seed % 16 {
        6 => world.play(Scene::StoppedByHand, false),
        10 if script.control == Control::None => world.damage_servers(1 + (script.seed / 16 % 2) as usize),
        14 => world.play(Scene::DiskLate, false),
        _ => {}
    }
    let reckless = dice.chance(120);
    let mut next = world.now;
    let mut left = 1 + dice.below(5);
    while left > 0 && world.violation.is_none() {
        if world.now >= next {
            left -= 1;
            world.play_any(reckless);
            let pause = [2_000, 20_000, 90_000, 200_000][dice.below(4) as usize];
            next = world.now + Duration::from_millis(1 + dice.below(pause));
        }
        let event = world.next_event(next).max(world.now);
        world.step(event);
        world.come_back();
    }
}

/// Starts every machine that is not destroyed and repairs the network. The cluster must get its servers back,
/// unless only a restore from a backup can help.
fn peace(world: &mut World) -> (Option<f64>, bool) {
    world.say(0, || "peace".to_owned());
    let began = world.now;
    let mut lost_since = None;
    let each = |world: &mut World| {
        world.peace(None);
        if world.now > began + OPERATOR_DELAY {
            // Fix the faults that need an operator.
            for machine in &mut world.machines {
                machine.healer.unfit = false;
            }
            world.remove_members_without_node();
        }
    };
    loop {
        let rested = until(world, Duration::from_secs(60), each, World::is_whole);
        if let Some(after) = rested {
            let before = (world.now - began).saturating_sub(STABLE_PERIOD).max(after);
            return (Some(before.as_secs_f64()), false);
        }
        // New machines that know no peer create a cluster only when an operator allows it.
        let opened = world.heals.as_ref().is_some_and(|heals| heals.opened_on.is_some());
        if !opened && world.violation.is_none() && world.is_forgotten() && world.is_shut_out() {
            let told = world.machines.iter().find(|machine| machine.up).map(|machine| machine.number);
            world.open_founding(told.unwrap_or(1));
            lost_since = None;
            continue;
        }
        let lost = world.lost_quorum() || world.voters().is_empty() || world.is_forgotten();
        // A server whose k3s was stopped by hand says only that. It is judged after k3s is started again.
        let is_any_stopped = world.machines.iter().any(|machine| machine.routine.stopped_until.is_some());
        if lost && !is_any_stopped && lost_since.replace(world.now).is_some() {
            check_lost_quorum_is_told(world, each);
            return (None, true);
        }
        if !lost {
            lost_since = None;
        }
        if world.violation.is_some() || world.now > began + PEACE_TIMEOUT {
            return (None, false);
        }
    }
}

/// A machine that has just started gets some time to notice.
fn check_lost_quorum_is_told(world: &mut World, each: impl FnMut(&mut World)) {
    let before = world.hiding_lost_quorum();
    if before.is_empty() {
        return;
    }
    until(world, Duration::from_secs(30), each, |_| false);
    let still = world.hiding_lost_quorum().into_iter().find(|number| before.contains(number));
    if let Some(number) = still.filter(|_| world.lost_quorum()) {
        let rule = world.machine(number).rule().to_owned();
        world.broken(|| format!("node{number} has lost its quorum, and says {rule}"));
    }
}

impl World {
    /// Starts the machines whose downtime is over.
    pub fn come_back(&mut self) {
        for number in 1..=self.machines.len() as u8 {
            let machine = &self.machines[usize::from(number) - 1];
            if !machine.up && !machine.gone && machine.back <= self.now {
                self.start(number);
            }
        }
    }

    /// Whether the cluster is complete: it has the wanted number of serving voters if enough machines are
    /// eligible, no change is in progress, and every machine serves or is parked with a reason.
    pub fn is_whole(&self) -> bool {
        let Some(target) = self.wanted().filter(|_| self.is_address_held()) else { return false };
        let up = || self.machines.iter().filter(|machine| machine.up);
        let all = self.machines.iter().all(|machine| machine.up || machine.gone);
        if !all || up().any(|machine| machine.paused.is_some()) || !self.at_rest() {
            return false;
        }
        let may = up().filter(|machine| {
            let role = self.settings[usize::from(machine.number) - 1].role;
            role != WantedRole::Agent && machine.phase == Some(Phase::Serving) && !machine.healer.unfit
        });
        let able = may.count();
        let mut listed = self.etcds.iter().enumerate().filter(|(cluster, _)| self.is_in_use(*cluster));
        let Some((cluster, etcd)) = listed.next() else { return false };
        let serving = etcd.members.iter().filter(|m| !m.learner && self.serves(cluster, m)).count();
        let settled = etcd.members.iter().all(|m| !m.learner)
            && etcd
                .kube
                .nodes
                .values()
                .all(|node| node.deleting.is_none() && node.order.is_none() && !node.cordoned);
        let full = if able >= target { etcd.members.len() == target } else { etcd.members.len() >= able };
        settled && full && serving == able.min(target)
    }

    fn is_in_use(&self, cluster: usize) -> bool {
        let of_it = |data: Data| match data {
            Data::Server { cluster: on, .. } | Data::Agent { cluster: on } => on == cluster,
            Data::Empty => false,
        };
        self.machines.iter().any(|m| m.up && m.phase == Some(Phase::Serving) && of_it(m.disk.data))
    }
}

/// Adds the final state of every machine to the story.
pub fn tell_ends(world: &mut World) {
    for number in 1..=world.machines.len() as u8 {
        let machine = &world.machines[usize::from(number) - 1];
        let (up, gone) = (machine.up, machine.gone);
        let rules: Vec<String> =
            machine.why.iter().map(|why| format!("{}: {}", why.rule, why.detail)).collect();
        let text = format!("{:?} {:?}: {}", machine.phase, machine.disk.data, rules.join(" | "));
        if up {
            let serving = machine.phase == Some(Phase::Serving);
            let rule = if serving { "serving".to_owned() } else { machine.rule().to_owned() };
            world.coverage.rest(&rule);
        }
        world.say(number, || match (gone, up) {
            (true, _) => "in the end: destroyed".to_owned(),
            (_, false) => "in the end: off".to_owned(),
            _ => format!("in the end: {text}"),
        });
    }
    let members = world
        .etcds
        .iter()
        .map(|etcd| format!("{:?} {:?}", etcd.members, etcd.kube.nodes))
        .collect::<Vec<_>>();
    world.say(0, || members.join("\n"));
}
