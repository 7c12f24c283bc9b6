//! The simulated group: virtual time, network links, machines that come and go, and the turn of each agent.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::control_loop::tick;
use muster_core::decide::Memory;
use muster_core::founding::HashedParameters;
use muster_core::ledger::Record;
use muster_core::types::{Instant, NodeId};

use crate::advice::Words;
use crate::checks::Truth;
use crate::checksum::Turns;
use crate::clusters::Recovers;
use crate::control::Control;
use crate::coverage::Coverage;
use crate::decision::Decision;
use crate::dice::Dice;
use crate::gossip::{Ears, Packet, Said, Weather};
use crate::k3s::Etcd;
use crate::liar::Liar;
use crate::machine::{Crash, Data, Disk, Machine, Writes, identity, name};
use crate::one::One;
use crate::scene::Heals;
use crate::survey::Healer;

pub struct World {
    /// Virtual time since the start.
    pub now: Instant,
    pub dice: Dice,
    /// The machines. A destroyed one keeps its index.
    pub machines: Vec<Machine>,
    /// Each machine's settings.
    pub settings: Vec<Arc<Settings>>,
    /// The parameters that all machines share.
    pub parameters: Arc<HashedParameters>,
    /// Every identity that has ever existed.
    pub identities: Vec<NodeId>,
    /// By sender: a bit for every machine that does not receive its packets.
    pub cut: Vec<u32>,
    pub switch: crate::address::Switch,
    pub clients: crate::clients::Clients,
    /// The loss, delay and duplication of gossip.
    pub weather: Weather,
    /// Datagrams in flight.
    pub packets: Vec<Packet>,
    /// When the first of them arrives.
    pub next_packet: Instant,
    /// Old claims, for replays.
    pub old: Vec<Rc<Said>>,
    /// Every etcd cluster that has ever existed.
    pub etcds: Vec<Etcd>,
    /// The number of the next etcd member.
    pub next_member: u64,
    /// The true record of votes and certificates.
    pub truth: Truth,
    /// Whether some machine is a copy of another.
    pub has_copies: bool,
    /// The timing of the founding decision.
    pub decision: Decision,
    /// The deliberate defect in the agents.
    pub control: Control,
    /// Effects so far, over all machines.
    pub effects: u64,
    /// Crash at this effect.
    pub crash_at: Option<(u64, Crash)>,
    /// How long a machine that lost power stays off in the fault-free period.
    pub outage: Duration,
    /// The story, while it is kept.
    pub story: Option<Vec<String>>,
    /// The decisions and effects, recorded while the story is kept.
    pub turns: Turns,
    /// Counts.
    pub coverage: Coverage,
    /// The first violation.
    pub violation: Option<String>,
    /// The state for healing; `None` in histories that only test the founding.
    pub heals: Option<Heals>,
    /// The state for recoveries.
    pub recovers: Option<Recovers>,
    /// The releases of k3s; none where they are all the same.
    pub releases: Option<crate::release::Releases>,
    /// The state for two procedures at once.
    pub overlap: Option<crate::overlap::Overlap>,
    /// Whether some machines poll instead of gossiping.
    pub has_workers: bool,
    /// Whether only planned steps have happened so far, so that any alarm is false.
    pub is_undisturbed: bool,
    pub lost_reboot: Option<crate::lost_reboot::LostReboot>,
    /// A store with a backup of a lost cluster.
    pub store: Option<crate::store::Store>,
    pub cloud: Option<crate::cloud::Cloud>,
    /// The member that lies, if any.
    pub liar: Option<Liar>,
    /// How soon an operator follows a machine's advice; `None` if no operator acts before the faults end.
    pub prompt: Option<Duration>,
    /// How late an agent may look again while its plan stays the same, as on a busy machine. News wake it at once.
    pub longest_doze: Duration,
    /// How often etcd, the kubelets and the controllers take a step.
    pub controller_interval: Duration,
    next_etcd: Instant,
}

impl World {
    /// A group of bare machines, none switched on.
    pub fn new(seed: u64, settings: Vec<Settings>, control: Control, tell: bool) -> Self {
        let mut world = Self {
            now: Instant::from_secs(10),
            dice: Dice::new(seed),
            machines: Vec::new(),
            parameters: Arc::new(settings[0].parameters().into()),
            settings: Vec::new(),
            identities: Vec::new(),
            cut: Vec::new(),
            switch: crate::address::Switch::of(seed),
            clients: crate::clients::Clients::default(),
            weather: Weather::default(),
            packets: Vec::new(),
            next_packet: Instant::MAX,
            old: Vec::new(),
            etcds: Vec::new(),
            next_member: 1,
            truth: Truth::default(),
            has_copies: false,
            decision: Decision::default(),
            control,
            effects: 0,
            crash_at: None,
            outage: Duration::ZERO,
            story: tell.then(Vec::new),
            turns: Turns::default(),
            coverage: Coverage::default(),
            violation: None,
            heals: None,
            recovers: None,
            releases: None,
            overlap: None,
            has_workers: false,
            is_undisturbed: false,
            lost_reboot: None,
            store: None,
            cloud: None,
            liar: None,
            prompt: prompt(seed).filter(|_| control == Control::None),
            longest_doze: Duration::ZERO,
            controller_interval: Duration::from_millis(300),
            next_etcd: Instant::ZERO,
        };
        for settings in settings {
            world.add(settings);
        }
        world
    }

    /// A new bare machine.
    pub fn add(&mut self, mut settings: Settings) -> u8 {
        if self.store.is_some() {
            crate::store::allow(&mut settings);
        }
        let number = u8::try_from(self.machines.len() + 1).unwrap_or(u8::MAX);
        self.settings.push(Arc::new(settings));
        self.cut.push(0);
        let disk = self.bare(number);
        let machine = Machine {
            number,
            at: number,
            gone: false,
            up: false,
            agent: false,
            paused: None,
            record: Arc::clone(&disk.record),
            disk,
            restoring: Default::default(),
            writes: Writes::Succeed,
            in_doubt: false,
            leap: Duration::ZERO,
            wrong_date: false,
            voter: self.truth.new_voter(None),
            copy: false,
            back: Instant::ZERO,
            unsynced: None,
            name: name(number),
            k3s: None,
            k3s_again: None,
            k3s_dies: None,
            routine: Default::default(),
            installed: None,
            ears: Ears::default(),
            counter: 0,
            checks: Vec::new(),
            members: None,
            members_are_fresh: false,
            memory: Memory::new(self.now),
            next: self.now,
            agent_again: None,
            plan_changed: self.now,
            phase: None,
            why: Vec::new(),
            words: Words::default(),
            healer: Healer::default(),
            maintenance: Default::default(),
            crash_in: None,
        };
        self.machines.push(machine);
        number
    }

    /// A blank disk, with a new identity.
    pub fn bare(&mut self, number: u8) -> Disk {
        let cluster = &self.settings[usize::from(number) - 1].cluster;
        let record = Arc::new(Record::new(cluster));
        let seed = self.dice.bytes();
        let id = match &mut self.recovers {
            Some(recovers) => recovers.identity(&seed),
            None => identity(&seed),
        };
        self.identities.push(id);
        let identity = u8::try_from(self.identities.len() - 1).unwrap_or(u8::MAX);
        Disk {
            identity,
            record,
            damaged: false,
            damaged_member: None,
            data: Data::Empty,
            config: None,
            token: None,
            tombstone: false,
            removed_member: None,
            enabled: false,
            password: None,
        }
    }

    /// Adds a line to the story. Number 0 stands for no machine.
    pub fn say(&mut self, number: u8, text: impl FnOnce() -> String) {
        if let Some(story) = &mut self.story {
            let who = if number == 0 { "-----".to_owned() } else { name(number) };
            story.push(format!("{:9.3} {who} {}", self.now.since_origin().as_secs_f64(), text()));
        }
    }

    pub fn machine(&mut self, number: u8) -> &mut Machine {
        &mut self.machines[usize::from(number) - 1]
    }

    /// Time since boot as a machine's agent reads it.
    pub fn clock(&self, number: u8) -> Instant {
        self.now + self.machines[usize::from(number) - 1].leap
    }

    /// Whether a datagram from one machine reaches the agent of another.
    pub fn hears(&self, from: u8, to: u8) -> bool {
        let agent = |n: u8| {
            let machine = &self.machines[usize::from(n) - 1];
            machine.agent && machine.paused.is_none()
        };
        agent(from) && agent(to) && self.cut[usize::from(from) - 1] & (1 << to) == 0
    }

    /// Whether two machines can hold a connection: both ways.
    pub fn linked(&self, a: u8, b: u8) -> bool {
        let up = |n: u8| self.machines[usize::from(n) - 1].up;
        let reaches = |from: u8, to: u8| self.cut[usize::from(from) - 1] & (1 << to) == 0;
        up(a) && up(b) && (a == b || (reaches(a, b) && reaches(b, a)))
    }

    /// The time of the next scheduled event, at most `limit`.
    pub fn next_event(&self, limit: Instant) -> Instant {
        let mut next = limit;
        for machine in self.machines.iter().filter(|machine| machine.up) {
            if let Some(until) = machine.paused {
                next = next.min(until);
                continue;
            }
            if machine.agent {
                next = next.min(machine.next).min(machine.ears.next);
            }
            let heals = machine.healer.next_event(machine.agent);
            for at in [machine.agent_again, machine.k3s_again, machine.k3s_dies, heals].into_iter().flatten()
            {
                next = next.min(at);
            }
        }
        next = next.min(self.next_packet).min(self.liar.as_ref().map_or(Instant::MAX, |liar| liar.next));
        if self.has_learners() || self.heals.is_some() {
            next = next.min(self.next_etcd);
        }
        next
    }

    /// Advances the time to `to`, and runs everything that is due then.
    pub fn step(&mut self, to: Instant) {
        self.now = self.now.max(to);
        let now = self.now;
        self.check_clients();
        self.deliver();
        self.lie();
        if now >= self.next_etcd {
            self.etcd();
            if self.heals.is_some() {
                self.kubernetes();
                self.follow_clusters();
                self.follow_releases();
            }
            self.next_etcd = now + self.controller_interval;
        }
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        for number in 1..=u8::try_from(self.machines.len()).unwrap_or(u8::MAX) {
            let machine = self.machine(number);
            if !machine.up {
                continue;
            }
            if machine.paused.is_some() {
                if due(machine.paused) {
                    machine.paused = None;
                    self.say(number, || "goes on".to_owned());
                }
                continue;
            }
            let (again, dies, agent) = (machine.k3s_again, machine.k3s_dies, machine.agent_again);
            if due(dies) {
                self.kill_k3s(number);
                self.check_invariants();
            }
            if due(again) {
                self.start_k3s(number);
                self.check_invariants();
            }
            if due(agent) {
                self.start_agent(number);
            }
            let machine = self.machine(number);
            if machine.agent && machine.ears.next <= now {
                if machine.ears.is_round(now) { self.gossip(number) } else { self.gossip_news(number) }
            }
            if self.heals.is_some() {
                self.survey(number);
            }
            let machine = self.machine(number);
            if machine.agent && machine.next <= now && self.violation.is_none() {
                self.turn(number);
            }
        }
    }

    /// One turn of an agent's loop.
    fn turn(&mut self, number: u8) {
        self.coverage.ticks += 1;
        if self.control.without_votes() {
            self.turn_without_votes(number);
        }
        let settings = Arc::clone(&self.settings[usize::from(number) - 1]);
        let mut one = One { world: self, number, crashed: false, settled: false };
        let report = ready(tick(&mut one, &settings));
        if one.crashed {
            return;
        }
        if self.story.is_some() {
            self.turns.add(number, &report);
        }
        let plan = report.plan;
        self.data_counts(number, &plan);
        self.coverage.why(&plan.why);
        let (now, longest_doze) = (self.now, self.longest_doze);
        let machine = self.machine(number);
        let entered = machine.phase != Some(plan.phase);
        let has_same_rules = machine.why.iter().map(|why| &why.rule).eq(plan.why.iter().map(|why| &why.rule));
        if entered || !has_same_rules || plan.commit.is_some() {
            machine.plan_changed = now;
        }
        let doze = longest_doze.min((now - machine.plan_changed) / 4);
        machine.next = now + plan.wake.max(doze).max(Duration::from_millis(50));
        let told = entered || machine.rule() != plan.why.first().map_or("", |why| &*why.rule);
        machine.phase = Some(plan.phase);
        machine.why = plan.why;
        if entered {
            self.coverage.phase(plan.phase);
        }
        if told && self.story.is_some() {
            let why = self.machine(number).why.first().cloned();
            let text = why.map_or_else(String::new, |why| format!("{}: {}", why.rule, why.detail));
            self.say(number, || format!("{}: {text}", plan.phase));
        }
        self.check_invariants();
        // In an overlap, each procedure has its own operator. Workers must manage without one.
        if self.overlap.is_none() && !self.has_workers {
            self.obey(number);
        }
    }
}

/// The operator reacts at once in every fourth history, after a minute in every eighth, and otherwise after
/// the faults end. This does not use the dice, which would change every history.
fn prompt(seed: u64) -> Option<Duration> {
    match seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 61 {
        0 | 1 => Some(Duration::from_secs(5)),
        2 => Some(Duration::from_secs(60)),
        _ => None,
    }
}

/// Runs a future that never waits: the in-memory world answers at once.
fn ready<F: Future>(future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    loop {
        if let std::task::Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
    }
}
