//! The receipt of `muster reboot`. A machine forgets the order when it boots, so the progress is read from its Node.

use super::blockers::{describe_idle_machine, describe_silence, find_cluster_blocker, find_reported_blocker};
use super::rollout::AGENT_TIMEOUT_SECONDS;
use super::{Blocker, Cause, OrderId, OrderKind, Receipt, Stage, State, Step};
use crate::gossip::Role;
use crate::status::{Status, StatusPeer};
use crate::types::{Rule, listed};

/// The state of a machine's Node in the latest list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Presence {
    #[default]
    Ready,
    NotReady,
    /// Its Node was deleted, for example after its cloud had terminated it.
    Gone,
}

/// The Node of a machine that was ordered to reboot.
#[derive(Debug, Clone, Default)]
pub struct RebootNode {
    pub name: String,
    pub presence: Presence,
    /// Whether it still has the operator's order.
    pub is_ordered: bool,
    pub is_cordoned: bool,
    /// Whether the server that coordinates reboots has given it the turn to reboot, and has not ended that turn yet.
    pub has_turn: bool,
    /// Whether it has booted since the order.
    pub has_booted: bool,
}

impl RebootNode {
    fn is_cancelled(&self) -> bool {
        self.presence != Presence::Gone && !self.is_ordered && !self.has_turn && !self.has_booted
    }

    /// Whether this is an agent that went down before its turn. Nothing that Muster does brings it back.
    fn is_lost_agent(&self, machines: &[StatusPeer]) -> bool {
        let is_down = self.presence == Presence::NotReady;
        let is_lost = |machine: &StatusPeer| {
            let is_silent = machine.silent_seconds.is_some_and(|silent| silent >= AGENT_TIMEOUT_SECONDS);
            machine.role != Role::Server && !machine.live && (is_down || is_silent)
        };
        !self.has_turn && !self.has_booted && find_machine(machines, &self.name).map_or(is_down, is_lost)
    }

    fn describe_step(&self, machines: &[StatusPeer]) -> Step {
        let machine = find_machine(machines, &self.name);
        let is_back = self.has_booted && !self.has_turn && machine.is_some_and(StatusPeer::serves);
        let (stage, note) = match () {
            () if self.presence == Presence::Gone => (Stage::Done, "left out: its Node was deleted"),
            () if is_back => (Stage::Done, "done"),
            () if self.has_booted => (Stage::Running, "k3s is starting"),
            () if self.has_turn => (Stage::Running, "reboots"),
            () if self.is_cancelled() => (Stage::Pending, "cancelled"),
            () if self.is_cordoned => (Stage::Running, "its pods move away"),
            () if machine.is_none_or(|machine| !machine.live) => (Stage::Pending, "does not answer"),
            () => (Stage::Pending, "waits for its turn"),
        };
        Step { stage, name: self.name.clone(), note: note.to_owned() }
    }
}

pub fn read_receipt(status: &Status, nodes: &[RebootNode]) -> Receipt {
    let machines = status.machines();
    let steps = Vec::from_iter(nodes.iter().map(|node| node.describe_step(&machines)));
    let id = OrderId::new(OrderKind::Reboot, Vec::from_iter(nodes.iter().map(|node| &*node.name)).join(","));

    if !nodes.is_empty() && nodes.iter().all(|node| node.presence == Presence::Gone) {
        let blocker = Blocker::new(Cause::Cancelled, "every Node that was to reboot has been deleted");
        return Receipt { id, state: State::Refused(blocker), steps };
    }

    let cancelled = Vec::from_iter(nodes.iter().filter(|node| node.is_cancelled()).map(|node| &*node.name));
    let is_unfinished = |step: &&Step| step.stage != Stage::Done && !cancelled.contains(&&*step.name);
    let unfinished = Vec::from_iter(steps.iter().filter(is_unfinished));
    if unfinished.is_empty() && !cancelled.is_empty() {
        let blocker =
            Blocker::new(Cause::Cancelled, format!("the reboot of {} was cancelled", listed(&cancelled)));
        return Receipt { id, state: State::Refused(blocker), steps };
    }

    let is_lost =
        |step: &&Step| nodes.iter().any(|node| node.name == step.name && node.is_lost_agent(&machines));
    let (lost, awaited): (Vec<&Step>, Vec<&Step>) = unfinished.into_iter().partition(is_lost);
    let blocker = match lost.first() {
        Some(step) if awaited.is_empty() && !status.has_just_started() => {
            Some(describe_lost_agent(&step.name))
        }
        _ => find_blocker(status, &machines, &awaited),
    };
    Receipt::from_steps(id, steps, blocker)
}

fn describe_lost_agent(name: &str) -> Blocker {
    let next =
        format!("start it, or remove it with muster remove {name}. No other machine waits for its reboot");
    describe_silence(name).with_advice(next).needing_person()
}

/// Names are reused, so this prefers the live machine of a name.
fn find_machine<'a>(machines: &'a [StatusPeer], name: &str) -> Option<&'a StatusPeer> {
    machines.iter().filter(|machine| machine.name == name).max_by_key(|machine| machine.live)
}

/// A blocker that needs an operator comes first. Otherwise this explains the machine whose reboot is under way, or
/// else why the next reboot does not begin.
fn find_blocker(status: &Status, machines: &[StatusPeer], unfinished: &[&Step]) -> Option<Blocker> {
    if let Some(why) = status.why.iter().find(|why| why.rule == Rule::RebootOverdue) {
        return Some(Blocker::from_reason(Cause::Silent, why).needing_person());
    }
    // Each machine reports on its own reboot, with its name as the order's key.
    let is_unfinished_order =
        |id: &OrderId| id.kind == OrderKind::Reboot && unfinished.iter().any(|step| step.name == id.key);
    let reported = find_reported_blocker(status, is_unfinished_order);
    if reported.as_ref().is_some_and(|blocker| blocker.needs_person) {
        return reported;
    }
    if let Some(running) = unfinished.iter().find(|step| step.stage == Stage::Running) {
        return match find_machine(machines, &running.name) {
            Some(machine) if !machine.serves() => Some(describe_idle_machine(machine)),
            _ => find_cluster_blocker(status),
        };
    }
    let next_machine = unfinished.iter().find_map(|step| find_machine(machines, &step.name));
    find_cluster_blocker(status).or(reported).or(next_machine.map(describe_idle_machine))
}
