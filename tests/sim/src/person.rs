//! The operators during a recovery. Each follows the advice of one machine, and in the end all keep the same
//! cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::decide::recover::{FoldRequest, RecoverRequest};
use muster_core::gossip::Role;
use muster_core::ledger::Data as Kept;
use muster_core::types::recovery::recovery_number as number_of;
use muster_core::types::{Instant, Why};

use crate::advice::{Does, does};
use crate::clusters::DISPUTES;
use crate::machine::{Data, Machine};
use crate::world::World;

/// How often the operators check the machines.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// How long no machine must serve before an operator starts a recovery.
const OUTAGE_BEFORE_RECOVERY: Duration = Duration::from_secs(60);

/// The operators' state.
#[derive(Debug, Default)]
pub struct Persons {
    /// The machine whose cluster is kept if there are two.
    keep: Option<u8>,
    /// The time of the next check.
    next: Instant,
    /// Since when no machine has served.
    down: Option<Instant>,
    /// The machine that was last chosen as the survivor.
    told: u8,
}

impl World {
    /// Runs `muster recover` on a machine. Listed servers that are silent are declared destroyed, or allowed
    /// to return.
    pub fn tell_to_recover(&mut self, number: u8, may_return: bool) {
        let now = self.now;
        let machine = &self.machines[usize::from(number) - 1];
        let speaks = |name: &String| {
            let holds = |other: &Machine| matches!(other.disk.data, Data::Server { .. });
            let same = |other: &&Machine| other.name == *name && holds(other);
            self.machines.iter().filter(same).any(|other| self.hears(other.number, number))
        };
        let silent = machine.healer.voters.keys().filter(|name| **name != machine.name && !speaks(name));
        let destroyed = if may_return { BTreeSet::new() } else { silent.cloned().collect() };
        let request = RecoverRequest {
            after: number_of(machine.record.recovery.as_ref()),
            survivor: machine.name.clone(),
            reason: "a majority burnt".to_owned(),
            destroyed,
            may_return,
            restores: None,
            asked_unix: 0,
        };
        self.coverage.fault("told: recover");
        self.say(number, || format!("a person says: muster recover, destroyed: {:?}", request.destroyed));
        let machine = self.machine(number);
        machine.words.recover(now, request);
        machine.next = machine.next.min(now);
    }

    /// `muster fold --into` on a machine.
    pub fn tell_to_fold(&mut self, number: u8, into: u8) {
        let now = self.now;
        let into = self.machine(into).address().to_string();
        self.coverage.fault("told: fold");
        self.say(number, || format!("a person says: muster fold --into {into}"));
        let machine = self.machine(number);
        machine.words.fold(now, FoldRequest { into, asked_unix: 0 });
        machine.next = machine.next.min(now);
    }

    /// Servers with data, those that serve first.
    fn holders(&self) -> Vec<u8> {
        let holds = |number: &u8| {
            let machine = &self.machines[usize::from(*number) - 1];
            let server = matches!(
                machine.record.data,
                Kept::Member { role: Role::Server, .. } | Kept::Recovering { .. }
            );
            machine.agent && server && matches!(machine.disk.data, Data::Server { .. })
        };
        let all: Vec<u8> = (1..=self.machines.len() as u8).filter(holds).collect();
        let serving: Vec<u8> = all.iter().copied().filter(|number| self.api(*number).is_some()).collect();
        if serving.is_empty() { all } else { serving }
    }

    /// Whether two machines belong to one cluster, according to their disks and ledgers.
    fn is_one_side(&self, one: u8, other: u8) -> bool {
        let [one, other] = [one, other].map(|number| &self.machines[usize::from(number) - 1]);
        let cluster = |data: Data| match data {
            Data::Server { cluster, .. } | Data::Agent { cluster } => Some(cluster),
            Data::Empty => None,
        };
        let same = match (&one.record.recovery, &other.record.recovery) {
            (Some(one), Some(other)) => one.is_same_decision(other),
            (None, None) => true,
            _ => false,
        };
        let (one, other) = (cluster(one.disk.data), cluster(other.disk.data));
        one.is_none() || one == other && same
    }

    /// The operators check every machine and follow its advice.
    pub fn persons_look(&mut self) {
        let now = self.now;
        let Some(recovers) = &mut self.recovers else { return };
        if now < recovers.persons.next {
            return;
        }
        recovers.persons.next = now + CHECK_INTERVAL;
        let serves = recovers.serving().next().is_some();
        let since = *recovers.persons.down.get_or_insert(now);
        if serves {
            recovers.persons.down = None;
        }
        let keep = recovers.persons.keep;
        let down = !serves && now >= since + OUTAGE_BEFORE_RECOVERY;
        let said: Vec<(u8, Why)> = self
            .machines
            .iter()
            .filter(|machine| machine.agent && machine.paused.is_none())
            .flat_map(|machine| machine.why.iter().map(|why| (machine.number, why.clone())))
            .collect();
        let disputed = said.iter().any(|(_, why)| DISPUTES.contains(&&*why.rule));
        let holders = self.holders();
        let keep = match keep.filter(|keep| holders.contains(keep)) {
            None if disputed && !holders.is_empty() => {
                let keep = holders[self.dice.below(holders.len() as u64) as usize];
                self.say(keep, || "persons keep its cluster".to_owned());
                Some(keep)
            }
            keep => keep,
        };
        if let Some(recovers) = &mut self.recovers {
            recovers.persons.keep = keep;
        }
        let mut told = BTreeSet::new();
        for (number, why) in said {
            if !told.contains(&number) && self.follow_word(number, &why, keep, down) {
                told.insert(number);
            }
        }
    }

    /// Follows the advice of one reason on one machine. Returns whether anything was done.
    fn follow_word(&mut self, number: u8, why: &Why, keep: Option<u8>, down: bool) -> bool {
        let name = self.machine(number).name.clone();
        let says = |text: &str| why.next.contains(text) || why.detail.contains(text);
        let disputes = DISPUTES.contains(&&*why.rule);
        if let Some(keep) = keep.filter(|_| disputes) {
            if keep == number && says(&format!("muster recover --survivor {name}")) {
                self.tell_to_recover(number, true);
                return true;
            }
            if !says("muster fold --into") {
                return false;
            }
            // As advised: run it on every machine of the other side, whatever that machine reports.
            let on = self.machines.iter().filter(|machine| machine.agent && machine.paused.is_none());
            let others: Vec<u8> =
                on.map(|machine| machine.number).filter(|one| !self.is_one_side(*one, keep)).collect();
            for other in &others {
                self.tell_to_fold(*other, keep);
            }
            return !others.is_empty();
        }
        match &*why.rule {
            "fold-refused" | "recovery-refused" => {
                let named = |machine: &&crate::machine::Machine| {
                    says(&format!("muster recover --survivor {} ", machine.name))
                };
                let Some(other) = self.machines.iter().find(named).map(|machine| machine.number) else {
                    return false;
                };
                self.tell_to_recover(other, true);
                true
            }
            "folding" if says("muster fold --into") => {
                let serving = self.holders().into_iter().find(|one| self.api(*one).is_some());
                if let Some(into) = serving {
                    self.tell_to_fold(number, into);
                }
                serving.is_some()
            }
            // As advised: machines that keep their data and do not serve are powered off for a while.
            "recovery-waits-for-fence" if down => {
                let waits_for = |machine: &&crate::machine::Machine| {
                    why.detail.starts_with(&format!("{} at ", machine.name)) && machine.up
                };
                let Some(other) = self.machines.iter().find(waits_for).map(|machine| machine.number) else {
                    return false;
                };
                self.say(other, || "a person switches it off for a while".to_owned());
                self.stop(other, crate::machine::Crash::Power);
                self.machine(other).back = self.now + Duration::from_secs(120);
                true
            }
            "quorum-lost" if down && says("muster recover") => {
                let voters = self.holders();
                let told = self.recovers.as_ref().map_or(0, |recovers| recovers.persons.told);
                // Try one after another: a machine refuses if another one has newer data.
                let next = voters.iter().find(|one| **one > told).or(voters.first());
                if let Some(next) = next.copied().filter(|next| *next == number) {
                    if let Some(recovers) = &mut self.recovers {
                        recovers.persons.told = next;
                        recovers.persons.down = None;
                    }
                    self.tell_to_recover(next, false);
                    return true;
                }
                false
            }
            "founder-silent" | "no-server-live" if down && says("muster founding annul") => {
                self.annul_on(number);
                // The command opens the next era's founding, whatever the token's age.
                if let Some(heals) = &mut self.heals {
                    heals.opened_on = Some(number);
                }
                true
            }
            // Follow the command's advice for the case that only agents are left.
            "annulment-refused" if says("the agents must leave first") => {
                let agent =
                    |machine: &&Machine| machine.up && matches!(machine.disk.data, Data::Agent { .. });
                let agents: Vec<u8> = self.machines.iter().filter(agent).map(|agent| agent.number).collect();
                for agent in &agents {
                    self.leave(*agent);
                }
                !agents.is_empty()
            }
            "left-cluster" => self.machine(number).healer.leave.take().is_some(),
            rule if does(rule) == Some(Does::Renews) => {
                self.renew(number);
                true
            }
            _ => false,
        }
    }

    /// Makes a machine a new node.
    fn renew(&mut self, number: u8) {
        self.coverage.fault("mended-reimage");
        self.stop(number, crate::machine::Crash::Power);
        self.wipe(number);
        self.start(number);
    }

    /// Follows the advice for a Node with volumes whose name another machine wants, if its own is destroyed or
    /// reimaged.
    pub fn free_names_as_advised(&mut self) {
        for cluster in 0..self.etcds.len() {
            let is_advised = |name: &str| {
                let advice = format!("is destroyed: kubectl delete node {name}");
                let servers =
                    self.machines.iter().filter(|machine| self.api(machine.number) == Some(cluster));
                let mut said = servers.flat_map(|machine| &machine.why);
                said.any(|why| why.next.ends_with(&advice) || why.detail.ends_with(&advice))
            };
            let held = self.etcds[cluster].kube.nodes.iter().find(|(name, node)| {
                !self.may_run_pods_of(node) && node.deleting.is_none() && is_advised(name)
            });
            let Some(name) = held.map(|(name, _)| name.clone()) else { continue };

            self.say(0, || format!("a person deletes the Node {name}"));
            self.delete_node(cluster, &name);
        }
    }

    /// Runs `kubectl delete node` for machines that never return, unless another machine has their name.
    pub fn delete_left_nodes(&mut self) {
        for cluster in 0..self.etcds.len() {
            let works = self.etcds[cluster].members.iter().any(|m| self.api(m.number) == Some(cluster));
            let gone = |number: u8| self.machines[usize::from(number) - 1].gone;
            let nodes = self.etcds[cluster].kube.nodes.iter();
            let left = nodes.filter(|(_, node)| gone(node.number) && node.deleting.is_none());
            let names: Vec<String> = left.map(|(name, _)| name.clone()).collect();
            for name in names.into_iter().filter(|_| works) {
                self.say(0, || format!("a person deletes the Node {name}"));
                self.delete_node(cluster, &name);
            }
        }
    }
}
