//! One history of two procedures: the second begins at a random moment of the first, and one fact is unknown for a
//! while from then on. Both must end, and leave a cluster that is well.

mod commands;
pub mod decade;
mod orders;
mod outcome;
mod pause;
mod procedure;
mod unknown;

use std::ops::Range;
use std::time::Duration;

use muster_core::gossip::WantedRole;
use muster_core::types::{Instant, Rule};
use procedure::{Procedure, Run};
use unknown::Fact;

use crate::adoption::Store;
use crate::control::Control;
use crate::dice::Dice;
use crate::healing::{FORMATION_TIMEOUT, one, tell_ends, until};
use crate::history::{History, Script};
use crate::machine::Machine;
use crate::release::Releases;
use crate::scene::Heals;
use crate::world::World;

/// So many seeds in a row play every ordered pair once.
pub const PAIRS: usize = Procedure::ALL.len() * Procedure::ALL.len();

const MACHINES: u8 = 5;
const TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long after the end of the work its receipt may come. Commands wait two minutes for a silent agent.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long after the second procedure an operator begins to clear away what is left of destroyed machines.
const OPERATOR_DELAY: Duration = Duration::from_secs(300);

/// The world's state for overlapping procedures.
#[derive(Debug, Default)]
pub struct Overlap {
    fact: Option<Fact>,
    /// When the fact is unknown, and a bit for every machine on which it is.
    hidden: (Range<Instant>, u32),
    /// When every machine must know of a pause.
    paused: Range<Instant>,
    outcome: outcome::Outcome,
    orders: orders::Orders,
}

/// The procedures and the unknown fact of a seed. Each pair has the next fact in the next pass, or none.
fn choose(seed: u64) -> ([(Procedure, u64); 2], Option<Fact>) {
    let (pass, pair, count) = (seed / PAIRS as u64, (seed % PAIRS as u64) as usize, Procedure::ALL.len());
    let fact = (pass + pair as u64) % (Fact::ALL.len() as u64 + 1);
    ([Procedure::ALL[pair / count], Procedure::ALL[pair % count]], Fact::ALL.get(fact as usize).copied())
}

pub fn describe(seed: u64) -> String {
    let ([(first, _), (second, _)], fact) = choose(seed);
    let unknown = fact.map_or_else(String::new, |fact| format!(", {fact:?} unknown"));
    format!("{first:?}, then {second:?}{unknown}")
}

/// The first history in which a broken agent does harm and the real one does not. Only the pair that needs the
/// missing care is played.
pub fn catch(script: Script) -> Option<History> {
    let second = match script.control {
        Control::NoAdmission => Procedure::Reset,
        Control::NoReceipts | Control::EarlyReceipt => Procedure::Leave,
        _ => Procedure::Keys,
    };
    let is_pair = |seed: &u64| choose(*seed).0.map(|(one, _)| one) == [Procedure::Replace, second];
    let is_caught = |history: &History| {
        history.violation.is_some() && {
            let real = run(Script { seed: history.seed, control: Control::None, ..script });
            real.violation.is_none() && !real.stuck
        }
    };
    (script.seed..).filter(is_pair).take(20).map(|seed| run(Script { seed, ..script })).find(is_caught)
}

fn start_group(script: Script, dice: &mut Dice) -> World {
    let mut group: Vec<_> = (0..MACHINES).map(|at| one(usize::from(at), 3, script, dice)).collect();
    for settings in &mut group {
        (settings.role, settings.floating_address) = (WantedRole::Auto, None);
    }
    let mut world = World::new(script.seed, group, script.control, script.tell);
    world.hand_out_keys();
    (world.heals, world.releases) = (Some(Heals::default()), Some(Releases::without_flaw()));
    (world.overlap, world.prompt) = (Some(Overlap::default()), None);
    world.note_fault();
    (1..=MACHINES).for_each(|number| world.start(number));
    world
}

pub fn run(script: Script) -> History {
    let mut dice = Dice::new(script.seed.wrapping_mul(0x2545_f491_4f6c_dd1d));
    let mut world = start_group(script, &mut dice);
    world.say(0, || describe(script.seed));
    let took = world.play_pair(script.seed, &mut dice);
    tell_ends(&mut world);
    History {
        seed: script.seed,
        violation: world.violation.map(|text| format!("{}: {text}", describe(script.seed))),
        stuck: took.is_none(),
        lost_quorum: false,
        too_few: false,
        formed_at: took.map(|after| after.as_secs_f64()),
        effects: world.effects,
        filled_ms: Vec::new(),
        decided_ms: None,
        story: world.story.unwrap_or_default(),
        turns: world.turns,
        coverage: world.coverage,
    }
}

impl World {
    fn play_pair(&mut self, seed: u64, dice: &mut Dice) -> Option<Duration> {
        let ([(first, takes), (second, _)], fact) = choose(seed);
        until(self, FORMATION_TIMEOUT, |_| {}, World::is_whole)?;
        let has = |procedure| [first, second].contains(&procedure);
        if has(Procedure::Adopt) || has(Procedure::Undo) {
            self.forget_muster(Store::Etcd);
            until(self, FORMATION_TIMEOUT, |_| {}, World::is_whole)?;
        }
        if has(Procedure::Undo) && !has(Procedure::Adopt) {
            let take_over = |world: &mut World| {
                world.follow_adoption();
                world.pursue_take_over();
            };
            until(self, TIMEOUT, take_over, |world| {
                world.machines.iter().all(|one| one.installed.is_none())
            })?;
        }
        let has_way_back =
            |world: &World| world.machines.iter().all(|one| one.maintenance.settings.has_good_ones());
        if !has(Procedure::Adopt) {
            until(self, FORMATION_TIMEOUT, |_| {}, has_way_back)?;
        }
        let second_at = self.now + Duration::from_millis(dice.below(takes * 1_000));
        let hidden_from = second_at - Duration::from_millis(dice.below(5_000));
        let hidden_until = second_at + Duration::from_secs(10 + dice.below(110));
        let hidden_on = if dice.chance(500) { u32::MAX } else { dice.next() as u32 };
        self.overlap =
            Some(Overlap { fact, hidden: (hidden_from..hidden_until, hidden_on), ..Overlap::default() });
        if has(Procedure::RepairKeys) {
            self.split_keys();
        }
        self.check_silence(false);
        let mut runs = [first, second].map(Run::new);
        let have_ended = std::cell::Cell::new(false);
        let each = |world: &mut World| {
            world.come_back();
            let [first, second] = &mut runs;
            world.operate(first);
            if world.now >= second_at {
                let has_begun = second.began.is_some();
                world.operate(second);
                if !has_begun && second.began.is_some() {
                    world.coverage.fault(if first.has_ended {
                        "begun-afterwards"
                    } else {
                        "begun-meanwhile"
                    });
                }
            }
            world.check_outcome();
            world.check_silence(runs.iter().any(|run| run.began.is_some() && !run.has_ended));
            world.look_after(second_at + OPERATOR_DELAY);
            have_ended.set(world.now > hidden_until && runs.iter().all(Run::is_over));
        };
        let took = until(self, TIMEOUT, each, |world| have_ended.get() && world.is_settled())?;

        if self.find_open_order().is_some() {
            until(self, RECEIPT_TIMEOUT, World::come_back, |world| world.find_open_order().is_none());
        }
        if let Some(fault) = self.find_open_order().or_else(|| self.find_left_member()) {
            self.broken(|| fault);
        }
        Some(took)
    }

    /// The work of the programs around the agents, and of an operator who follows their advice.
    fn look_after(&mut self, clears_from: Instant) {
        for number in 1..=self.machines.len() as u8 {
            self.restart_for_token(number);
            self.judge_muster(number);
            let is_retired = self.machine(number).why.iter().any(|why| why.rule == Rule::TokenRetired);
            if is_retired
                && self.now >= clears_from
                && self.machine(number).phase.is_some()
                && let Some(server) = self.any_server()
            {
                self.give_token(number, self.token_of(server));
            }
        }
        self.follow_adoption();
        // A new identity reports this for some seconds. An operator would not reimage it for that.
        if self
            .machines
            .iter()
            .all(|machine| machine.gone || machine.rule() != Rule::CertificateUnproven.name())
        {
            self.persons_look();
        }
        if self.now >= clears_from {
            self.remove_members_without_node();
            self.delete_left_nodes();
            self.delete_node_as_advised();
            self.recover_at_last();
            self.reset_left_behind();
        }
    }

    /// Recovers a quorum that is still lost.
    fn recover_at_last(&mut self) {
        let cluster = self.current();
        let mut kept =
            self.etcds[cluster].members.iter().filter(|one| !one.learner && self.keeps(cluster, one));
        let Some(number) = kept.next().map(|member| member.number) else { return };
        let machine = &self.machines[usize::from(number) - 1];
        let is_lost = machine.why.iter().any(|why| why.rule == Rule::QuorumLost);
        let needs_flag = machine.why.iter().any(|why| why.detail.contains("--although-they-may-return"));
        let may_ask = needs_flag || machine.words.recovery(self.now, &machine.record).is_none();
        if is_lost && may_ask && self.lost_quorum() {
            self.tell_to_recover(number, true);
        }
    }

    /// Follows the advice of a watched server that has missed a restore.
    fn reset_left_behind(&mut self) {
        let is_behind =
            |machine: &&Machine| machine.why.iter().any(|why| why.next.contains("its data is out of date"));
        if let Some(number) = self.machines.iter().find(is_behind).map(|machine| machine.number) {
            self.reset(number);
        }
    }

    /// Follows the advice for a take-over that waits for a server whose data is gone.
    fn delete_node_as_advised(&mut self) {
        let cluster = self.current();
        let mut lost = self.etcds[cluster].members.iter().filter(|member| !self.keeps(cluster, member));
        let Some(name) = lost.next().map(|member| crate::machine::name(member.number)) else { return };
        let mut said = self.machines.iter().flat_map(|machine| &machine.why);
        if said.any(|why| {
            why.rule == Rule::Adopting && why.next.ends_with(&format!("kubectl delete node {name}"))
        }) {
            self.delete_node(cluster, &name);
        }
    }

    /// The fact that a machine cannot read now.
    pub fn hidden_fact(&self, number: u8) -> Option<Fact> {
        let Overlap { fact, hidden: (time, machines), .. } = self.overlap.as_ref()?;
        fact.filter(|_| time.contains(&self.now) && machines & (1 << number) != 0)
    }

    /// The newest cluster that was chosen. A restore leaves an older one behind.
    pub fn current(&self) -> usize {
        self.etcds.iter().rposition(|etcd| self.truth.is_chosen(&etcd.ca)).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_passes_play_every_pair_with_every_fact() {
        let count = PAIRS * (Fact::ALL.len() + 1);
        let played: BTreeSet<String> = (7..).take(count).map(describe).collect();
        assert_eq!(played.len(), count);
    }

    #[test]
    fn a_leave_that_is_done_too_early_is_caught() {
        let caught = catch(Script { control: Control::EarlyReceipt, ..Script::of(1) });
        let violation = caught.and_then(|history| history.violation).unwrap();
        assert!(violation.contains("is still in the cluster"), "{violation}");
    }
}
