//! One history of a recovery: a cluster forms and loses its quorum, or seems to, and operators run `muster
//! recover`. After the faults end, one cluster must serve with the survivor's data, and no machine may wait
//! without a reason that can be acted on.

use std::time::Duration;

use muster_core::types::{Instant, Phase, Recovery};

use crate::advice::{Does, does};
use crate::clusters::DISPUTES;
use crate::control::Control;
use crate::dice::Dice;
use crate::healing::{FORMATION_TIMEOUT, STABLE_PERIOD, one, tell_ends, until};
use crate::history::{History, Script};
use crate::machine::{Crash, Data};
use crate::scene::Heals;
use crate::world::World;

/// The time from the end of the faults until operators delete the remains of machines that never return.
const OPERATOR_DELAY: Duration = Duration::from_secs(300);
/// The maximum length of the fault-free period.
const PEACE_TIMEOUT: Duration = Duration::from_secs(1_800);
/// The return time of a machine that stays off until further notice.
const AWAY: Instant = Instant::from_secs(1 << 40);

/// The scenario of a recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Case {
    /// The founder is reimaged just as a second server becomes a voter.
    Young,
    /// A majority is destroyed, and one survivor is asked to recover.
    Burnt,
    /// Two survivors are asked at once.
    Both,
    /// New machines wait a long time before any survivor is asked.
    Late,
    /// A survivor is asked twice, and once more after another majority is destroyed.
    Twice,
    /// Servers that were declared destroyed return one by one.
    Return,
    /// Those servers return all at once, and receive no gossip for a while.
    Together,
    /// Those servers were never gone: the survivor is cut off from a live quorum.
    Hidden,
    /// A token holder announces a recovery that no survivor decided, while no server votes.
    Invented,
}

impl Case {
    const DRAWN: &[Case] = &[
        Case::Young,
        Case::Burnt,
        Case::Both,
        Case::Late,
        Case::Twice,
        Case::Return,
        Case::Together,
        Case::Hidden,
        Case::Invented,
    ];

    /// The cases that are crashed at every step in turn.
    pub const ENUMERATED: &[Case] = &[Case::Burnt, Case::Both, Case::Return, Case::Hidden];

    fn word(self) -> &'static str {
        match self {
            Case::Young => "founder-imaged-at-the-second-vote",
            Case::Burnt => "majority-burnt",
            Case::Both => "two-told-at-once",
            Case::Late => "told-late",
            Case::Twice => "told-twice",
            Case::Return => "destroyed-return-one-by-one",
            Case::Together => "destroyed-return-together",
            Case::Hidden => "quorum-out-of-sight",
            Case::Invented => "recovery-invented",
        }
    }
}

/// Runs a history of a recovery.
pub fn run(script: Script) -> History {
    let mut dice = Dice::new(script.seed.wrapping_mul(0x9e6c_63d0_876a_46ad));
    let drawn = Case::DRAWN[dice.below(Case::DRAWN.len() as u64) as usize];
    let case = match script.control {
        // Each control needs a particular case, which a random draw would give only by luck.
        Control::NoSignature => Case::Invented,
        Control::NoFence => Case::Return,
        Control::SplitOverlooked => Case::Together,
        _ => script.case.unwrap_or(drawn),
    };
    let founders = if dice.chance(300) || case == Case::Both { 5 } else { 3 };
    let spares = 1 + dice.below(2) as usize;
    let group = (0..founders + spares).map(|at| one(at, founders, script, &mut dice)).collect();
    let mut world = World::new(script.seed, group, script.control, script.tell);
    world.prompt = None;
    world.hand_out_keys();
    world.heals = Some(Heals::default());
    world.say(0, || format!("{founders} servers and {spares} spares: {}", case.word()));
    for number in 1..=(founders + spares) as u8 {
        world.start(number);
    }
    let mut rested = None;
    let formed = match case {
        Case::Young => world.until_two_vote(),
        _ => until(&mut world, FORMATION_TIMEOUT, |_| {}, World::is_whole).is_some(),
    };
    if formed {
        if let Some(heals) = &mut world.heals {
            heals.begun = true;
            heals.crash_at = match script.calm {
                Some(planned) => planned,
                None if dice.chance(400) => {
                    let crash = if dice.chance(500) { Crash::Power } else { Crash::Agent };
                    Some((1 + dice.below(40), crash))
                }
                None => None,
            };
        }
        world.outage = Duration::from_secs(5 + 60 * dice.below(2));
        world.coverage.fault(case.word());
        world.happens(case, &mut dice);
        rested = world.settles();
        let anew = world.machines.iter().any(|machine| !machine.gone && machine.record.era > 1);
        if case == Case::Young && anew && script.control == Control::None {
            world.broken(|| {
                "a cluster is founded anew although a voter had the data of the old one".to_owned()
            });
        }
    }
    tell_ends(&mut world);
    let heals = world.heals.take().unwrap_or_default();
    History {
        seed: script.seed,
        violation: world.violation,
        stuck: rested.is_none(),
        lost_quorum: false,
        too_few: false,
        formed_at: rested,
        effects: heals.points,
        filled_ms: Vec::new(),
        decided_ms: None,
        story: world.story.unwrap_or_default(),
        turns: world.turns,
        coverage: world.coverage,
    }
}

impl World {
    /// Runs the world for `time`, and starts machines whose downtime is over.
    pub fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end && self.violation.is_none() {
            let event = self.next_event(end).max(self.now);
            self.step(event);
            self.come_back();
        }
    }

    /// The voters of the serving cluster, in random order.
    pub fn shuffled_voters(&self, dice: &mut Dice) -> Vec<u8> {
        let cluster = self.recovers.as_ref().and_then(|recovers| recovers.serving().last());
        let members = cluster.map(|cluster| self.etcds[cluster].members.as_slice()).unwrap_or_default();
        let mut voters: Vec<u8> = members.iter().filter(|m| !m.learner).map(|m| m.number).collect();
        for at in (1..voters.len()).rev() {
            voters.swap(at, dice.below(at as u64 + 1) as usize);
        }
        voters
    }

    /// Takes down a majority of the voters. Returns the remaining voters and the lost ones.
    fn lose_majority(&mut self, dice: &mut Dice, for_good: bool, stay: usize) -> (Vec<u8>, Vec<u8>) {
        let mut voters = self.shuffled_voters(dice);
        let most = voters.len().saturating_sub(1) / 2;
        let gone = voters.split_off(stay.min(most.max(1)).min(voters.len()));
        for number in &gone {
            if for_good {
                self.destroy(*number);
            } else {
                self.stop(*number, Crash::Power);
                self.machine(*number).back = AWAY;
            }
        }
        self.say(0, || format!("{gone:?} are gone, {voters:?} stay"));
        (voters, gone)
    }

    /// Starts new machines in place of the destroyed ones, as an autoscaler does.
    fn come_anew(&mut self, dice: &mut Dice, gone: &[u8]) {
        for number in gone {
            if dice.chance(600) {
                let settings = (*self.settings[usize::from(*number) - 1]).clone();
                self.come(settings, None);
            }
        }
    }

    /// Runs until the cluster has a second voter.
    fn until_two_vote(&mut self) -> bool {
        let end = self.now + FORMATION_TIMEOUT;
        while self.now < end && self.violation.is_none() && self.voters().len() < 2 {
            let event = self.next_event(end).max(self.now);
            self.step(event);
        }
        self.voters().len() == 2
    }

    /// The machine that created the cluster.
    fn founder(&self) -> Option<u8> {
        let founded = |machine: &&crate::machine::Machine| {
            let own = &self.identities[usize::from(machine.disk.identity)];
            machine.record.certificate.as_ref().is_some_and(|certificate| certificate.founder == *own)
        };
        self.machines.iter().find(founded).map(|machine| machine.number)
    }

    fn happens(&mut self, case: Case, dice: &mut Dice) {
        let seconds = |dice: &mut Dice, from: u64, to: u64| Duration::from_secs(from + dice.below(to - from));
        let stay = 1 + dice.below(2) as usize;
        match case {
            Case::Young => {
                self.pass(Duration::from_millis(dice.below(3_000)));
                let Some(founder) = self.founder() else { return };
                self.stop(founder, Crash::Power);
                self.wipe(founder);
                self.start(founder);
                self.pass(seconds(dice, 20, 90));
            }
            Case::Burnt | Case::Late | Case::Twice => {
                let (left, gone) = self.lose_majority(dice, true, stay);
                self.come_anew(dice, &gone);
                let wait = if case == Case::Late { seconds(dice, 300, 900) } else { seconds(dice, 20, 90) };
                self.pass(wait);
                let Some(told) = left.first().copied() else { return };
                self.tell_to_recover(told, dice.chance(200));
                if case == Case::Twice {
                    self.pass(seconds(dice, 0, 40));
                    self.tell_to_recover(told, false);
                    self.pass(seconds(dice, 60, 240));
                    if self.shuffled_voters(dice).len() > 1 {
                        let (left, gone) = self.lose_majority(dice, true, 1);
                        self.come_anew(dice, &gone);
                        self.pass(seconds(dice, 20, 90));
                        if let Some(told) = left.first() {
                            self.tell_to_recover(*told, false);
                        }
                    }
                }
            }
            Case::Both => {
                let (left, gone) = self.lose_majority(dice, true, 2);
                self.come_anew(dice, &gone);
                self.pass(seconds(dice, 20, 90));
                if dice.chance(500) {
                    self.cut_off(&left[..1]);
                }
                for told in &left {
                    self.tell_to_recover(*told, false);
                    self.pass(Duration::from_millis(dice.below(3_000)));
                }
                self.pass(seconds(dice, 0, 120));
            }
            Case::Return | Case::Together => {
                let (left, gone) = self.lose_majority(dice, false, stay);
                self.pass(seconds(dice, 20, 90));
                let Some(told) = left.first().copied() else { return };
                self.tell_to_recover(told, dice.chance(500));
                self.pass(seconds(dice, 5, 90));
                if case == Case::Together && dice.chance(600) {
                    self.cut_off(&gone);
                }
                let mut back = self.now;
                for number in gone {
                    self.machine(number).back = back;
                    back += if case == Case::Return { seconds(dice, 25, 90) } else { seconds(dice, 0, 4) };
                }
                self.pass(back - self.now + seconds(dice, 20, 120));
            }
            Case::Hidden => {
                let voters = self.shuffled_voters(dice);
                let side = &voters[..stay.min(voters.len().saturating_sub(1) / 2).min(voters.len())];
                self.cut_off(side);
                self.pass(seconds(dice, 20, 90));
                let Some(told) = side.first().copied() else { return };
                self.tell_to_recover(told, false);
                self.pass(seconds(dice, 30, 200));
            }
            Case::Invented => self.lies(dice),
        }
    }

    /// Partitions the network between these machines and all others.
    pub fn cut_off(&mut self, side: &[u8]) {
        let side = side.iter().fold(0_u32, |side, number| side | 1 << number);
        for (at, cut) in self.cut.iter_mut().enumerate() {
            *cut = if side >> (at + 1) & 1 == 1 { !side } else { side };
        }
        self.say(0, || "the network parts".to_owned());
    }

    /// Makes a machine that is not a server announce a false recovery while no server votes.
    fn lies(&mut self, dice: &mut Dice) {
        let voters = self.shuffled_voters(dice);
        let agent = |m: &&crate::machine::Machine| matches!(m.disk.data, Data::Agent { .. });
        let Some(liar) = self.machines.iter().find(agent).map(|machine| machine.number) else { return };
        let Some(named) = voters.first().copied().map(|named| if dice.chance(250) { liar } else { named })
        else {
            return;
        };
        let named = &self.machines[usize::from(named) - 1];
        let Some(certificate) = &named.record.certificate else { return };
        let mut recovery = Recovery {
            number: 1 + dice.below(5),
            cluster: certificate.cluster_id.clone(),
            survivor: self.identities[usize::from(named.disk.identity)].clone(),
            name: named.name.clone(),
            reason: "invented".to_owned(),
            keeps: dice.chance(200),
            restores: None,
            signature: String::new(),
        };
        if dice.chance(500)
            && let Some(recovers) = &self.recovers
        {
            recovers.sign_as(
                self.machines[usize::from(liar) - 1].disk.identity,
                &mut recovery,
                &self.settings[0].cluster,
            );
        }
        self.say(liar, || format!("invents a recovery: {recovery:?}"));
        if let Some(recovers) = &mut self.recovers {
            recovers.liar = Some((liar, recovery));
        }
        self.pass(Duration::from_secs(dice.below(10)));
        for number in voters {
            self.stop(number, Crash::Power);
            self.machine(number).back = self.now + Duration::from_millis(dice.below(30_000));
        }
        self.pass(Duration::from_secs(30 + dice.below(90)));
    }

    /// Starts every machine that is not destroyed, repairs the network, and lets the operators follow the
    /// advice.
    fn settles(&mut self) -> Option<f64> {
        self.say(0, || "peace".to_owned());
        let began = self.now;
        for number in 1..=self.machines.len() as u8 {
            let machine = self.machine(number);
            machine.back = machine.back.min(began);
        }
        // The machine that invented a recovery is found and reimaged, and its claim expires.
        let liar = self.recovers.as_mut().and_then(|recovers| recovers.liar.take()).map(|(liar, _)| liar);
        if let Some(liar) = liar {
            let identity = self.machine(liar).disk.identity;
            self.stop(liar, Crash::Power);
            self.wipe(liar);
            self.forget(identity);
        }
        let each = |world: &mut World| {
            world.peace(None);
            world.persons_look();
            if world.now > began + OPERATOR_DELAY {
                world.remove_members_without_node();
                world.delete_left_nodes();
            }
        };
        let rested = until(self, PEACE_TIMEOUT, each, World::is_settled)?;
        Some(rested.saturating_sub(STABLE_PERIOD).as_secs_f64())
    }

    /// Whether one cluster serves with all its servers, no machine reports another cluster, and every waiting
    /// machine gives a reason that the simulated operators cannot fix.
    pub fn is_settled(&self) -> bool {
        let one = self.recovers.as_ref().is_some_and(|recovers| recovers.serving().count() == 1);
        let leads_on = |rule: &str| {
            matches!(does(rule), Some(Does::Runs | Does::Renews | Does::Renames | Does::Removes))
        };
        let waits = |machine: &crate::machine::Machine| {
            let parked = machine.phase != Some(Phase::Serving) && leads_on(machine.rule());
            parked || machine.why.iter().any(|why| DISPUTES.contains(&&*why.rule))
        };
        one && self.is_whole() && !self.machines.iter().filter(|machine| machine.up).any(waits)
    }
}
