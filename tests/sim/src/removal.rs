//! The invariants for the removal of a member, checked against the true state, which no agent sees.

use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::Readings;
use muster_core::gossip::{Role, WantedRole};
use muster_core::types::Instant;

use crate::control::Control;
use crate::k3s::Member;
use crate::kube::Node;
use crate::machine::{Crash, Data, Machine};
use crate::world::World;

/// The time that an agent has to notice a change: gossip marks a machine as dead after six seconds, and k3s
/// is polled every four.
const NOTICE_GRACE: Duration = Duration::from_secs(15);
/// Kubernetes needs 40 s to mark a kubelet as silent, and a server's grace begins only then.
const GRACE_DELAY: Duration = Duration::from_secs(35);

/// Why a Node is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// Its server is considered dead or gone.
    Dead,
    /// One server too many.
    Surplus,
    /// A machine that leaves.
    Leaves,
    /// A new machine asks for its name.
    Newcomer,
    /// Its member has no Node.
    Nodeless,
    /// Its machine is gone, and has no member.
    Gone,
}

impl Removal {
    pub fn word(self) -> &'static str {
        match self {
            Removal::Dead => "remove",
            Removal::Surplus => "demote",
            Removal::Leaves => "leave",
            Removal::Newcomer => "remove-newcomers-node",
            Removal::Nodeless => "remove-member",
            Removal::Gone => "delete-node",
        }
    }
}

impl World {
    /// Counts a point of a remedy and crashes there, if that was planned.
    pub fn heal_point(&mut self, number: u8) -> bool {
        let Some(heals) = &mut self.heals else { return false };
        if !heals.begun {
            return false;
        }
        heals.points += 1;
        let crash = heals.crash_at.filter(|(at, _)| *at == heals.points).map(|(_, crash)| crash);
        if let Some(crash) = crash {
            self.coverage.fault(if crash == Crash::Power { "healer-loses-power" } else { "healer-dies" });
            self.stop(number, crash);
        }
        crash.is_some()
    }

    /// Whether a member serves now: it votes, runs, and sees a majority.
    pub fn serves(&self, cluster: usize, member: &Member) -> bool {
        let data = self.machines[usize::from(member.number) - 1].disk.data;
        data == Data::Server { cluster, member: member.id } && self.api(member.number) == Some(cluster)
    }

    /// Tracks which machines really serve, from the cluster whose API answers on each.
    pub fn follow(&mut self, apis: &[Option<usize>]) {
        let now = self.now;
        let mut serving = Vec::new();
        for (cluster, etcd) in self.etcds.iter().enumerate() {
            let serves = |m: &&Member| {
                let at = usize::from(m.number) - 1;
                let data = Data::Server { cluster, member: m.id };
                apis[at] == Some(cluster) && self.machines[at].disk.data == data
            };
            serving.extend(etcd.members.iter().filter(serves).map(|m| m.number));
        }
        for machine in &mut self.machines {
            if serving.contains(&machine.number) {
                machine.healer.served = Some(now);
                machine.healer.serves_since.get_or_insert(now);
            } else {
                machine.healer.serves_since = None;
            }
        }
        if self.has_replacement()
            && let Some(heals) = &mut self.heals
        {
            heals.replacement_seen = Some(now);
        }
        let Some(target) = self.wanted() else { return };
        let voters: usize =
            self.etcds.iter().map(|etcd| etcd.members.iter().filter(|m| !m.learner).count()).sum();
        if let Some(heals) = &mut self.heals
            && serving.len() == target
            && voters == target
            && let Some(since) = heals.vacant_since.take()
        {
            heals.filled_ms.push((now - since).as_millis() as u64);
        }
    }

    /// Wanted servers, by the settings of the machines that are there.
    pub fn wanted(&self) -> Option<usize> {
        let machine = self.machines.iter().find(|machine| !machine.gone)?;
        Some(self.settings[usize::from(machine.number) - 1].servers)
    }

    /// The broken agent takes every agent for a spare.
    pub fn break_replacement(&self, seen: &mut Readings) {
        if self.control != Control::NoReplacement {
            return;
        }
        let peers = Arc::make_mut(&mut seen.peers);
        for peer in peers.peers.values_mut().filter(|peer| peer.claim.role == Role::Agent) {
            let claim = peer.claim_mut();
            (claim.wants, claim.eligible) = (WantedRole::Auto, true);
        }
    }

    fn has_replacement(&self) -> bool {
        self.machines.iter().any(|machine| self.could_replace(machine))
    }

    /// Whether a machine runs, may be a server, and is no member with its data and its address.
    fn could_replace(&self, machine: &Machine) -> bool {
        let is_member = match machine.disk.data {
            Data::Server { cluster, member } => {
                self.etcds[cluster].members.iter().any(|one| one.id == member && one.at == machine.at)
            }
            Data::Empty | Data::Agent { .. } => false,
        };
        machine.up && !is_member && self.settings[usize::from(machine.number) - 1].role != WantedRole::Agent
    }

    /// Reports two agents that may act at the same time.
    pub fn two_healers(&self) -> Option<String> {
        let mut acting = self.machines.iter().filter(|machine| {
            machine.agent && machine.healer.told_until.is_some_and(|until| self.now + machine.leap < until)
        });
        let first = acting.next()?;
        let second = acting.find(|second| !first.is_apart(second))?;
        Some(format!("node{} and node{} both act as the holder of the Lease", first.number, second.number))
    }

    pub fn may_run_pods_of(&self, node: &Node) -> bool {
        let machine = &self.machines[usize::from(node.number) - 1];
        !machine.gone && machine.disk.data != Data::Empty && machine.disk.password == Some(node.kubelet)
    }

    /// Checks the invariants before a Node is deleted.
    pub fn check_removal(&mut self, by: u8, cluster: usize, name: &str, kind: Removal) {
        let Some(node) = self.etcds[cluster].kube.nodes.get(name).cloned() else { return };
        if kind == Removal::Gone && node.has_volumes() {
            self.broken(|| format!("the Node {name} is deleted before its volumes are free"));
        }
        let machine = &self.machines[usize::from(node.number) - 1];
        let identity = &self.identities[usize::from(machine.disk.identity)];
        let may_run_pods = self.may_run_pods_of(&node);
        let was_drained = kind == Removal::Leaves;
        let is_its_own = !machine.gone && node.identity.as_deref() == Some(identity.as_str());
        if kind == Removal::Surplus || kind == Removal::Newcomer && is_its_own {
            self.broken(|| {
                format!("the Node {name} is deleted with a person's marks, and its machine stays")
            });
        }
        if node.has_volumes() && may_run_pods && !was_drained {
            self.broken(|| format!("the Node {name} is deleted with its volumes, and it may still run"));
        }
        if kind == Removal::Gone && self.cloud.is_some() && !self.machine(node.number).gone {
            self.broken(|| {
                format!("the Node {name} is deleted, and its cloud knows that the machine exists")
            });
        }
        let powers_off =
            self.machine(node.number).healer.leave.as_ref().is_some_and(|leave| leave.unattended);
        if powers_off && self.cloud.is_some() {
            self.broken(|| format!("the Node {name} is deleted, and its machine only powers off"));
        }
        let members = &self.etcds[cluster].members;
        let Some(member) = node.member.and_then(|id| members.iter().find(|member| member.id == id)).cloned()
        else {
            return;
        };
        if node.deleting.is_none() {
            self.check_member(by, cluster, &member, name, kind);
        }
    }

    /// Checks the invariants before a member is removed.
    pub fn check_member(&mut self, by: u8, cluster: usize, member: &Member, name: &str, kind: Removal) {
        let members = &self.etcds[cluster].members;
        let fault = if let Some(learner) = members.iter().find(|one| one.learner && one.id != member.id) {
            Some(format!("is removed while node{} is a learner", learner.number))
        } else if member.learner {
            None
        } else {
            self.find_lost_majority(cluster, member)
                .or_else(|| self.find_missing_cause(by, cluster, member, kind))
        };
        if let Some(fault) = fault {
            self.broken(|| format!("{name} {fault}"));
        }
    }

    fn is_recent(&self, at: Option<Instant>) -> bool {
        at.is_some_and(|at| self.now - at <= NOTICE_GRACE)
    }

    /// The live voters must be a majority before and after a voter's removal.
    fn find_lost_majority(&self, cluster: usize, removed: &Member) -> Option<String> {
        let is_live = |member: &Member| {
            let served = self.machines[usize::from(member.number) - 1].healer.served;
            self.is_recent(served) || self.serves(cluster, member)
        };
        let voters = || self.etcds[cluster].members.iter().filter(|member| !member.learner);
        let (all, live) = (voters().count(), voters().filter(|member| is_live(member)).count());
        let (others, live_others) = (all - 1, live - usize::from(is_live(removed)));

        if others == 0 {
            Some("is removed, and is the last voter".to_owned())
        } else if 2 * live <= all {
            Some(format!("is removed while {live} of {all} voters live"))
        } else if 2 * live_others <= others {
            Some(format!("is removed, and {live_others} of the {others} others live"))
        } else {
            None
        }
    }

    /// A demoted voter must be surplus. One that is removed as dead must not serve, must be gone or past its grace,
    /// and must be surplus or have a replacement.
    fn find_missing_cause(&self, by: u8, cluster: usize, member: &Member, kind: Removal) -> Option<String> {
        let settings = &self.settings[usize::from(by) - 1];
        let voters = self.etcds[cluster].members.iter().filter(|member| !member.learner).count();
        let is_surplus = voters > settings.servers;
        match kind {
            Removal::Surplus if !is_surplus => {
                return Some(format!("is demoted, and {voters} of {} vote", settings.servers));
            }
            Removal::Surplus | Removal::Leaves | Removal::Gone => return None,
            Removal::Dead | Removal::Newcomer | Removal::Nodeless => {}
        }

        let machine = &self.machines[usize::from(member.number) - 1];
        let has_data = self.keeps(cluster, member);
        if has_data && machine.healer.serves_since.is_some() && !self.is_recent(machine.healer.serves_since) {
            return Some("is removed as dead, and it serves".to_owned());
        }

        let silence = self.now - machine.healer.served.unwrap_or_default();
        let is_intact = has_data && machine.at == member.at;
        if kind == Removal::Dead && is_intact && silence < settings.healing.grace + GRACE_DELAY {
            return Some(format!(
                "is removed {} s after it served, before its grace was over",
                silence.as_secs()
            ));
        }

        let has_replacement = self.has_replacement() || self.is_recent(self.heals.as_ref()?.replacement_seen);
        (!is_surplus && !has_replacement).then(|| "is removed, and no machine can take its place".to_owned())
    }
}
