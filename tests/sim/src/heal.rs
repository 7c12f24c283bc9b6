//! Healing as an agent sees it, and what its remedies do to the simulated cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use muster_core::control_loop::{ClusterOps, EtcdMember, NodeChange, Outcome, carry_out};
use muster_core::decide::change::wants_turn;
use muster_core::decide::heal::{LeaseHolder, NodeSeen, Order, Remedy, list_terminated_names};
use muster_core::decide::{K3sSeen, Observed, OwnNode, Readings, tasks};
use muster_core::gossip::Role;
use muster_core::ledger::Data as Kept;
use muster_core::types::{Instance, Known, NodeId, NodeReady};
use muster_policies::token::Token;

use crate::control::Control;
use crate::kube::Node;
use crate::one::One;
use crate::removal::Removal;
use crate::world::World;

impl World {
    /// k3s as the agent polls it: several times a second while it starts, otherwise every few seconds.
    pub fn k3s_looked_at(&mut self, number: u8) -> K3sSeen {
        if self.heals.is_none() {
            return self.k3s_seen(number);
        }
        let clock = self.clock(number);
        let machine = &self.machines[usize::from(number) - 1];
        if let Some((at, seen)) = &machine.healer.k3s {
            let pace = match &machine.record.data {
                Kept::None => Duration::from_secs(2),
                Kept::Member { .. } if machine.record.served && seen.ready == Known::Yes(true) => {
                    Duration::from_secs(4)
                }
                _ => Duration::from_millis(400),
            };
            if clock - *at < pace {
                return seen.clone();
            }
        }
        let seen = self.k3s_seen(number);
        self.machine(number).healer.k3s = Some((clock, seen.clone()));
        seen
    }
}

impl One<'_> {
    /// Adds the readings for healing, and the faults of the controls.
    pub fn read_healing(&mut self, seen: &mut Readings) {
        let (number, control, now) = (self.number, self.world.control, self.world.now);
        let serves = seen.serves();
        if control == Control::LearnerPending
            && let Known::Yes(members) = &mut seen.k3s.members
        {
            members.retain(|member| !member.learner);
        }
        if control == Control::NoQuorumCheck {
            let peers = std::sync::Arc::make_mut(&mut seen.peers);
            for peer in peers.peers.values_mut().filter(|peer| peer.claim.role == Role::Server) {
                peer.live = true;
                peer.claim_mut().voter = Some(true);
                peer.claim_mut().api = Some(true);
            }
        }
        if control == Control::DamageAlike && seen.k3s.damage.find_damaged_etcd_file().is_some() {
            let peers = std::sync::Arc::make_mut(&mut seen.peers);
            for peer in peers.peers.values_mut().filter(|peer| peer.claim.role == Role::Server) {
                let claim = peer.claim_mut();
                (claim.voter, claim.api, claim.no_vote) = (Some(true), Some(true), None);
                claim.phase = muster_core::types::Phase::Serving;
            }
        }
        seen.discovery.terminated = self.terminated(seen);
        let members = seen.k3s.members.yes();
        let ask = members.into_iter().flatten().filter_map(|member| member.address).collect();
        let ended =
            list_terminated_names(&seen.peers.peers, &seen.discovery.terminated, &seen.heal.instances)
                .map(str::to_owned);
        let names = members.into_iter().flatten().map(|member| member.node.clone()).chain(ended).collect();
        let heal = &mut seen.heal;
        let own = self.world.own_node(number).unwrap_or_default();
        heal.node = own.map(|node| OwnNode {
            identity: node.identity.clone(),
            instance: node.instance.clone(),
            order: node.order,
        });
        if tasks::reads_etcd_log(&seen.record, &seen.k3s, &seen.peers) {
            heal.log_end = self.world.log_end(number);
            heal.status_in_log = self.world.status_in_log(number);
            heal.revision = heal.log_end.map(|end| end.index);
        }
        let machine = self.world.machine(number);
        machine.healer.keep(serves, (ask, names), now);
        (heal.survey, heal.drains) = (machine.healer.reading(seen.now), machine.healer.drains());
        heal.requests.leave.clone_from(&machine.healer.leave);
        seen.discovery.group.is_held_by_termination_hook = machine.healer.has_notice;
        heal.requests.notice = machine.healer.has_notice.then(|| "its group ends it".to_owned());
        heal.requests.recover = machine.words.recovery(now, &seen.record);
        seen.restart.restarted_at = machine.healer.restarted;
        heal.tombstone = if machine.disk.tombstone { Known::Yes(()) } else { Known::Absent };
        match (control, &mut heal.survey.nodes) {
            (Control::WithoutLease, _) => {
                let id = seen.node.id.as_str().to_owned();
                heal.survey.lease =
                    Known::Yes(LeaseHolder { id, until: Some(seen.now + Duration::from_secs(9)) });
            }
            (Control::RebootsTogether, Known::Yes(nodes)) => {
                nodes.retain(|node| node.server || node.order.is_none());
                heal.drains.drained.take_if(|name| nodes.iter().all(|node| node.name != *name));
            }
            (Control::UnknownIsDead, Known::Yes(nodes)) => {
                let unheard = Known::Yes(NodeReady::Unheard("not asked".into()));
                nodes.iter_mut().for_each(|node| node.ready = unheard.clone());
            }
            _ => {}
        }
        self.world.look_at_release(number, seen);
        self.world.look_at_adoption(number, seen);
        if self.world.cloud.is_some() {
            self.world.observe_pause(number, seen);
        }
        if self.world.overlap.is_some() {
            if control == Control::HastyRestart {
                seen.restart.wanted_servers = 0;
            }
            self.world.observe_pause(number, seen);
            seen.features.get_mut::<Token>().tokens = Some(self.world.observe_token(number));
            if let Some(fact) = self.world.hidden_fact(number) {
                fact.hide(seen);
            }
            self.world.observe_settings(number, seen);
        }
        self.world.observe_workers(number, seen);
        self.world.observe_revisions(number, seen);
    }

    /// Passes the observation on to the simulated background tasks.
    pub fn steer_healing(&mut self, seen: &Observed) {
        let wants = (self.world.releases.is_some() || seen.record.adoption.is_some()) && wants_turn(seen);
        let machine = self.world.machine(self.number);
        machine.healer.wants_turn = wants;
        if machine.healer.voters != *seen.voters() {
            machine.healer.voters = seen.voters().into_owned();
        }
        machine.healer.told_until = seen.heal.lease.yes().and_then(|holder| holder.until);
        if !seen.needs_own_drain() {
            machine.healer.forget_drain(&machine.name);
        }
    }

    /// Addresses of machines that their cloud has ended, where it tells; the broken agent takes the silence of an agent for that.
    fn terminated(&self, seen: &Readings) -> BTreeMap<IpAddr, String> {
        let machines = &self.world.machines;
        let tells = self.world.heals.as_ref().is_some_and(|heals| heals.cloud);
        let held = |at: u8| machines.iter().any(|machine| !machine.gone && machine.at == at);
        let ended = machines.iter().filter(|machine| tells && machine.gone && !held(machine.at));
        let mut terminated: BTreeMap<IpAddr, String> =
            ended.map(|machine| (machine.address(), "its cloud has ended it".to_owned())).collect();
        if self.world.control == Control::FreesSilent {
            let silent =
                seen.peers.peers.values().filter(|peer| !peer.live && peer.claim.role == Role::Agent);
            terminated.extend(silent.map(|peer| (peer.claim.address, "it is silent".to_owned())));
        }
        terminated
    }

    /// Lets Kubernetes move a machine's volumes to another machine. The machine must be permanently gone.
    fn tell_gone(&mut self, cluster: usize, name: &str, gone: bool) -> Outcome {
        let node = self.world.etcds[cluster].kube.nodes.get(name);
        let runs = |node: &Node| !self.world.machines[usize::from(node.number) - 1].gone;
        if gone && node.is_some_and(runs) {
            self.world.broken(|| format!("the volumes of {name} are freed, and it may still run"));
        }
        self.world.coverage.remedy(if gone { "free-volumes" } else { "readmit" });
        self.change(cluster, name, |node| node.freed = gone)
    }

    fn node(&self, name: &str) -> Result<(usize, Node), Outcome> {
        let Some(cluster) = self.world.api(self.number) else {
            return Err(Outcome::Failed("no answer".to_owned()));
        };
        let node = self.world.etcds[cluster].kube.nodes.get(name).cloned();
        node.map(|node| (cluster, node)).ok_or(Outcome::AlreadySo)
    }

    /// Carries out a remedy with the production code.
    pub async fn heal(&mut self, remedy: &Remedy) -> Outcome {
        if self.world.heals.is_none() {
            return Outcome::Done;
        }
        let kind = match remedy {
            Remedy::RemoveMember { name, .. }
                if self.node(name).is_ok_and(|(_, node)| node.deleting.is_none()) =>
            {
                Removal::Dead
            }
            Remedy::RemoveMember { .. } => Removal::Nodeless,
            Remedy::Leave { .. } | Remedy::Resign { .. } => Removal::Leaves,
            Remedy::Demote { .. } => Removal::Surplus,
            Remedy::Forget { .. } => Removal::Gone,
            _ => Removal::Dead,
        };
        let outcome = carry_out(&mut InMemory { one: self, kind }, remedy).await;
        match (&outcome, remedy) {
            (Outcome::Refused(_), _) => self.world.coverage.remedy("refused"),
            (Outcome::Done, Remedy::Withdraw { .. }) => self.world.coverage.remedy("withdraw"),
            (Outcome::Done, Remedy::Settle { .. }) => self.world.coverage.remedy("settle"),
            (Outcome::Done, Remedy::Promote { .. }) => self.world.coverage.remedy("promote"),
            _ => {}
        }
        outcome
    }

    fn change(&mut self, cluster: usize, name: &str, change: impl FnOnce(&mut Node)) -> Outcome {
        let number = self.number;
        if let Some(node) = self.world.etcds[cluster].kube.nodes.get_mut(name) {
            change(node);
            let text = format!("{name}: order {}, cordoned {}", node.order.is_some(), node.cordoned);
            self.world.say(number, || text);
        }
        Outcome::Done
    }

    fn delete(&mut self, cluster: usize, name: &str, kind: Removal) -> Outcome {
        let number = self.number;
        self.world.check_removal(number, cluster, name, kind);
        self.world.coverage.remedy(kind.word());
        self.world.say(number, || format!("deletes the Node {name} ({})", kind.word()));
        if self.world.delete_node(cluster, name) { Outcome::Done } else { Outcome::AlreadySo }
    }

    /// Deletes the Node of a reimaged machine. A former server that returns as an agent keeps its own.
    pub fn remove_newcomers_node(&mut self, name: &str, by: &NodeId, is_agent: bool) -> Outcome {
        match self.node(name) {
            Ok((cluster, node)) if is_agent && node.identity.as_deref() == Some(by.as_str()) => {
                self.change(cluster, name, |node| {
                    (node.member, node.keys, node.password) = (None, None, None)
                })
            }
            Ok((cluster, _)) => self.delete(cluster, name, Removal::Newcomer),
            Err(outcome) => outcome,
        }
    }

    pub fn restart_k3s(&mut self, next: bool) -> Outcome {
        let (number, clock) = (self.number, self.world.clock(self.number));
        self.world.restarts_by_plan(number, next);
        let machine = self.world.machine(number);
        machine.healer.restarted = Some(clock);
        (machine.k3s, machine.k3s_again) = (None, None);
        self.world.coverage.remedy("restart");
        self.world.start_k3s(number);
        Outcome::Done
    }

    /// Writes this machine's identity on its Node.
    pub fn mark(&mut self) -> Outcome {
        let machine = &self.world.machines[usize::from(self.number) - 1];
        if self.world.heals.is_none() {
            return Outcome::Done;
        }
        if !matches!(machine.record.data, Kept::Member { role: Role::Server, .. }) {
            return Outcome::Refused("this node is no server".to_owned());
        }
        let me = self.world.identities[usize::from(machine.disk.identity)].as_str().to_owned();
        let name = machine.name.clone();
        match self.node(&name) {
            Ok((cluster, _)) => self.change(cluster, &name, |node| node.identity = Some(me)),
            Err(Outcome::AlreadySo) => Outcome::Failed("no such Node".to_owned()),
            Err(outcome) => outcome,
        }
    }

    pub fn record_instance(&mut self, instance: Instance) -> Outcome {
        let name = self.world.machine(self.number).name.clone();
        match self.world.kubelet_reaches(self.number) {
            Some(cluster) => self.change(cluster, &name, |node| node.instance = Some(instance)),
            None => Outcome::Failed("no answer".to_owned()),
        }
    }

    /// A crash point for a healer or for a machine being healed. Returns true if the agent has just crashed.
    pub fn heal_point(&mut self, heals: bool) -> bool {
        let data = &self.world.machines[usize::from(self.number) - 1].record.data;
        let amidst = matches!(data, Kept::Joining { .. } | Kept::Discarding { .. } | Kept::Recovering { .. });
        if !self.crashed && (heals || amidst) {
            self.crashed = self.world.heal_point(self.number);
        }
        self.crashed
    }
}

/// The simulated cluster that a remedy acts on. Each removal is checked according to its kind.
struct InMemory<'a, 'w> {
    one: &'a mut One<'w>,
    kind: Removal,
}

impl InMemory<'_, '_> {
    /// The cluster that answers this machine: an agent asks through its kubelet.
    fn cluster(&self) -> Option<usize> {
        let (world, number) = (&*self.one.world, self.one.number);
        world.api(number).or_else(|| world.kubelet_reaches(number))
    }
}

impl ClusterOps for InMemory<'_, '_> {
    async fn node(&mut self, name: &str) -> Known<NodeSeen> {
        let Some(cluster) = self.cluster() else {
            return Known::unknown(format!("node {name}"), "no answer");
        };
        let unknown_is_dead = self.one.world.control == Control::UnknownIsDead;
        match self.one.world.etcds[cluster].kube.nodes.get(name) {
            Some(node) => {
                let mut seen = node.seen(name);
                if unknown_is_dead {
                    seen.ready = Known::Yes(NodeReady::Unheard("not asked".into()));
                }
                Known::Yes(seen)
            }
            None => Known::Absent,
        }
    }

    async fn members(&mut self) -> Known<Vec<EtcdMember>> {
        let world = &*self.one.world;
        let Some(cluster) = world.api(self.one.number) else {
            return Known::unknown("the members", "no answer");
        };
        let ids = world.etcds[cluster].members.iter().map(|member| member.id);
        Known::Yes(ids.zip(world.members(cluster)).map(|(id, seen)| EtcdMember { id, seen }).collect())
    }

    async fn remove(&mut self, member: &EtcdMember, _: Option<&NodeSeen>) -> Outcome {
        let (world, number) = (&mut *self.one.world, self.one.number);
        let Some(cluster) = world.api(number) else { return Outcome::Failed("no answer".to_owned()) };
        if world.control == Control::VolumesOverlooked && self.kind == Removal::Dead {
            return self.one.delete(cluster, &member.seen.node, self.kind);
        }
        let members = &world.etcds[cluster].members;
        let Some(found) = members.iter().find(|one| one.id == member.id).cloned() else {
            return Outcome::AlreadySo;
        };
        world.check_member(number, cluster, &found, &member.seen.node, self.kind);
        let kind =
            if matches!(self.kind, Removal::Dead | Removal::Surplus) { self.kind } else { Removal::Nodeless };
        world.coverage.remedy(kind.word());
        world.say(number, || format!("tells etcd to remove the member of {}", member.seen.node));
        world.remove_member(cluster, found.id);
        Outcome::Done
    }

    async fn delete_node(&mut self, node: &NodeSeen) -> Outcome {
        match self.cluster() {
            Some(cluster) => self.one.delete(cluster, &node.name, self.kind),
            None => Outcome::Failed("no answer".to_owned()),
        }
    }

    async fn change_node(&mut self, node: &NodeSeen, change: NodeChange<'_>) -> Outcome {
        let Some(cluster) = self.cluster() else { return Outcome::Failed("no answer".to_owned()) };
        let mut give = |order| {
            self.one.change(cluster, &node.name, |node| (node.order, node.cordoned) = (Some(order), true))
        };
        match change {
            NodeChange::OrderServer(_) => give(Order::Server),
            NodeChange::OrderReboot => give(Order::Reboot),
            NodeChange::SetOutOfService(gone) => self.one.tell_gone(cluster, &node.name, gone),
            NodeChange::MarkReadyUnknown => {
                Outcome::Failed("the simulated kubelets have no Leases".to_owned())
            }
            NodeChange::ClearOrderAndCordon => {
                self.one.world.machine(self.one.number).healer.forget_drain(&node.name);
                self.one.change(cluster, &node.name, |node| (node.order, node.cordoned) = (None, false))
            }
        }
    }

    async fn drain(&mut self, node: &NodeSeen, _: muster_core::control_loop::DrainFor) -> Outcome {
        let Some(cluster) = self.cluster() else { return Outcome::Failed("no answer".to_owned()) };
        let (world, number) = (&mut *self.one.world, self.one.number);
        let most = world.settings[usize::from(number) - 1].healing.drain;
        let takes = Duration::from_millis(500 + world.dice.below(most.as_millis() as u64));
        let until = world.now + takes;
        if !world.machine(number).healer.drain(&node.name, until) {
            return Outcome::Refused("another machine is being drained".to_owned());
        }
        world.coverage.remedy("drain");
        self.one.change(cluster, &node.name, |node| node.cordoned = true);
        Outcome::Begun
    }

    fn is_drained(&self, name: &str) -> bool {
        self.one.world.machines[usize::from(self.one.number) - 1].healer.is_drained(name)
    }
}
