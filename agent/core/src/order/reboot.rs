//! The receipt of `muster reboot`. A machine forgets the order when it boots, so the progress is read from its Node.

use super::blockers::{describe_idle_machine, find_cluster_blocker, find_reported_blocker};
use super::{Blocker, Cause, OrderId, OrderKind, Receipt, Stage, State, Step};
use crate::status::{Status, StatusPeer};
use crate::types::listed;

/// The Node of a machine that was ordered to reboot.
#[derive(Debug, Clone, Default)]
pub struct RebootNode {
    pub name: String,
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
        !self.is_ordered && !self.has_turn && !self.has_booted
    }

    fn describe_step(&self, machine: Option<&StatusPeer>) -> Step {
        let is_back = self.has_booted && !self.has_turn && machine.is_some_and(StatusPeer::serves);
        let (stage, note) = match () {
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
    // Names are reused, so prefer the live machine of a name.
    let find_machine =
        |name: &str| machines.iter().filter(|peer| peer.name == name).max_by_key(|peer| peer.live);
    let steps = Vec::from_iter(nodes.iter().map(|node| node.describe_step(find_machine(&node.name))));
    let id = OrderId::new(OrderKind::Reboot, Vec::from_iter(nodes.iter().map(|node| &*node.name)).join(","));

    let cancelled = Vec::from_iter(nodes.iter().filter(|node| node.is_cancelled()).map(|node| &*node.name));
    let is_unfinished = |step: &&Step| step.stage != Stage::Done && !cancelled.contains(&&*step.name);
    let unfinished = Vec::from_iter(steps.iter().filter(is_unfinished));
    if unfinished.is_empty() && !cancelled.is_empty() {
        let blocker =
            Blocker::new(Cause::Cancelled, format!("the reboot of {} was cancelled", listed(&cancelled)));
        return Receipt { id, state: State::Refused(blocker), steps };
    }

    // Each machine reports on its own reboot, with its name as the order's key.
    let is_unfinished_order =
        |id: &OrderId| id.kind == OrderKind::Reboot && unfinished.iter().any(|step| step.name == id.key);
    let running = unfinished.iter().find(|step| step.stage == Stage::Running);
    let reported = find_reported_blocker(status, is_unfinished_order);
    // A blocker that needs an operator comes first. Otherwise explain the machine whose reboot is under way, or else
    // why the next reboot does not begin.
    let blocker = if reported.as_ref().is_some_and(|blocker| blocker.needs_person) {
        reported
    } else if let Some(step) = running {
        match find_machine(&step.name) {
            Some(machine) if !machine.serves() => Some(describe_idle_machine(machine)),
            _ => find_cluster_blocker(status),
        }
    } else {
        let next_machine = unfinished.iter().find_map(|step| find_machine(&step.name));
        find_cluster_blocker(status).or(reported).or(next_machine.map(describe_idle_machine))
    };
    Receipt::from_steps(id, steps, blocker)
}
