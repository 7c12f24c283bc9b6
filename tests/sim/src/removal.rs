//! The invariants for the removal of a member, checked against the true state, which no agent sees.

use std::time::Duration;

use crate::k3s::Member;
use crate::kube::Node;
use crate::machine::{Crash, Data};
use crate::world::World;

/// The time that an agent has to notice a change: gossip marks a machine as dead after six seconds, and k3s
/// is polled every four.
const NOTICE_GRACE: Duration = Duration::from_secs(15);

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
        if let Some(heals) = &mut self.heals {
            // A member that was being removed, but stayed and serves again, counts as a voter again.
            let serves = self.etcds.iter().flat_map(|etcd| &etcd.members);
            let serves = serves.filter(|m| serving.contains(&m.number) && !m.learner);
            let stays = |m: &&Member| {
                self.etcds.iter().all(|etcd| etcd.kube.nodes.values().all(|n| n.member != Some(m.id)))
            };
            for member in serves.filter(stays) {
                heals.voters_then += usize::from(heals.counted.remove(&member.id));
            }
        }
        let Some(target) = self.wanted() else { return };
        let voters: usize =
            self.etcds.iter().map(|etcd| etcd.members.iter().filter(|m| !m.learner).count()).sum();
        if let Some(heals) = &mut self.heals
            && serving.len() == target
            && voters == target
            && let Some(since) = heals.vacant_since.take()
        {
            heals.filled_ms.push((now.saturating_sub(since)).as_millis() as u64);
        }
    }

    /// Wanted servers, by the settings of the machines that are there.
    pub fn wanted(&self) -> Option<usize> {
        let machine = self.machines.iter().find(|machine| !machine.gone)?;
        Some(self.settings[usize::from(machine.number) - 1].servers)
    }

    /// A learner has become a voter.
    pub fn voter_added(&mut self, cluster: usize) {
        let voters = self.etcds[cluster].members.iter().filter(|member| !member.learner).count();
        if let Some(heals) = &mut self.heals {
            heals.count_anew(voters);
        }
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

    /// Checks the same invariants for a member.
    pub fn check_member(&mut self, by: u8, cluster: usize, member: &Member, name: &str, kind: Removal) {
        let members = &self.etcds[cluster].members;
        let now = self.now;
        let lately = |m: &Member| {
            let served = self.machines[usize::from(m.number) - 1].healer.served;
            served.is_some_and(|at| now.saturating_sub(at) <= NOTICE_GRACE) || self.serves(cluster, m)
        };
        let voters: Vec<&Member> = members.iter().filter(|member| !member.learner).collect();
        let mut broken = None;
        if let Some(learner) = members.iter().find(|m| m.learner && m.id != member.id) {
            broken = Some(format!("{name} is removed while node{} is a learner", learner.number));
        }
        let machine = &self.machines[usize::from(member.number) - 1];
        if !member.learner {
            let living = voters.iter().filter(|m| m.id != member.id && lately(m)).count();
            let left = voters.len() - 1;
            let nodes = &self.etcds[cluster].kube.nodes;
            let goes = |m: &Member| nodes.values().any(|n| n.member == Some(m.id) && n.deleting.is_some());
            let stay = voters.iter().filter(|m| m.id != member.id && !goes(m));
            let (stay, well) = stay.fold((0, true), |(all, well), m| (all + 1, well && lately(m)));
            if left == 0 {
                broken = Some(format!("{name}, the last voter, is removed"));
            } else if 2 * living <= left {
                broken = Some(format!("{name} is removed, and {living} of the {left} others live"));
            }
            let wanted = self.settings[usize::from(by) - 1].servers;
            if kind == Removal::Surplus && voters.len() <= wanted {
                broken = Some(format!("{name} is demoted, and {} of {wanted} vote", voters.len()));
            }
            let quiet = matches!(kind, Removal::Dead | Removal::Newcomer | Removal::Nodeless);
            let its_own = machine.disk.data == Data::Server { cluster, member: member.id };
            let serves = machine.healer.serves_since.filter(|_| its_own);
            if quiet && serves.is_some_and(|since| now.saturating_sub(since) > NOTICE_GRACE) {
                broken = Some(format!("{name} is removed as dead, and it serves"));
            }
            let intact = !machine.gone
                && machine.at == member.at
                && machine.disk.data == Data::Server { cluster, member: member.id };
            // Kubernetes needs 40 s to mark a kubelet as silent, and the grace begins only then.
            let grace = self.settings[usize::from(by) - 1].healing.grace + Duration::from_secs(35);
            let served = machine.healer.served.unwrap_or_default();
            if kind == Removal::Dead && intact && now.saturating_sub(served) < grace {
                let since = now.saturating_sub(served).as_secs();
                broken =
                    Some(format!("{name} is removed {since} s after it served, before its grace was over"));
            }
            if self.recovers.is_some() {
                // Losses are counted for one cluster, and there may be two.
            } else if quiet && let Some(heals) = &mut self.heals {
                // Deleting the Node and then its member counts as one removal.
                heals.dead_removed += usize::from(heals.counted.insert(member.id));
                let before = voters.len() + heals.dead_removed + heals.by_hand - 1;
                let most = (heals.voters_then.min(before).max(1) - 1) / 2;
                if heals.dead_removed > most {
                    let removed = heals.dead_removed;
                    broken = Some(format!(
                        "{removed} dead of {} are removed, and no voter came",
                        heals.voters_then
                    ));
                } else if well {
                    // All remaining voters are alive, so a later death starts a new count.
                    heals.count_anew(stay);
                }
            } else if let Some(heals) = &mut self.heals {
                // A live voter leaves, so the removal budget of the remaining voters is reset. If it dies
                // before it is out, that is the same removal.
                heals.counted.insert(member.id);
                heals.count_anew(voters.len() - 1);
            }
        }
        if let Some(broken) = broken {
            self.broken(|| broken);
        }
    }
}
