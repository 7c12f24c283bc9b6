//! Checks each act of a plan against the admission table, whose rows say which hazards forbid each `Operation`.
//! The planning rules also ask the table, to report what they wait for. This check catches a rule that does not.
//! `Operation::Heal` is the row for removing, demoting or rebooting another machine, and `Repair` for lesser fixes.

use super::{Admitted, Operation, Refusal, admit_now};
use crate::decide::change::operations_of_restart;
use crate::decide::hand_over::{is_unattended, replacement_operation};
use crate::decide::heal::Remedy;
use crate::decide::observed::Observed;
use crate::decide::plan::Act;
use crate::feature::Step;
use crate::types::NodeId;

/// The only way to get the value that [`crate::control_loop::World::perform`] takes.
pub fn admit_act(seen: &Observed, act: &Act) -> Result<Admitted<Act>, Refusal> {
    // A restart may serve several operations, and is admitted if any of them is. An act without any is admitted, too.
    let mut last_refusal = None;
    for operation in operations_of(seen, act) {
        match admit_now(seen, operation) {
            Ok(()) => return Ok(Admitted(act.clone())),
            Err(refusal) => last_refusal = Some(refusal),
        }
    }
    if let Some(refusal) = last_refusal { Err(refusal) } else { Ok(Admitted(act.clone())) }
}

/// The table's rows that apply to an act. An act without a row is always admitted.
fn operations_of(seen: &Observed, act: &Act) -> Vec<Operation> {
    match act {
        Act::Restart { role, .. } => operations_of_restart(seen, *role),
        Act::Feature(step) => Vec::from_iter(step.declare().admission),
        Act::StopForDrill { .. } => vec![Operation::Drill],
        Act::Heal { remedy, .. } => vec![operation_of_remedy(seen, remedy)],
        // The machine `by` needs the Node's name. Deleting its own old Node removes no other machine.
        Act::RemoveNode { name, by, is_agent: true, .. } if is_node_of(seen, name, by) => {
            vec![Operation::Repair]
        }
        Act::RemoveNode { name, .. } if *name != seen.node.name => vec![Operation::Heal],
        Act::RemoveNode { .. } | Act::Repair { .. } => vec![Operation::Repair],

        // These continue a change that is already on disk. Stopping halfway would do more harm.
        Act::Adopt { .. }
        | Act::StopInTurn { .. }
        | Act::ResetEtcd { .. }
        | Act::Retire { .. }
        | Act::Discard { .. } => Vec::new(),

        // These create or join a cluster, or protect its database.
        Act::Restore { .. }
        | Act::Seal { .. }
        | Act::Stop { .. }
        | Act::PromoteLearner { .. }
        | Act::HoldDatabase { .. }
        | Act::FreeDatabase
        | Act::Halt
        | Act::RaiseDatabase => Vec::new(),

        // These interrupt nothing that runs.
        Act::PrepareHost
        | Act::FetchK3s
        | Act::Check { .. }
        | Act::AskMembers { .. }
        | Act::Configure { .. }
        | Act::Start { .. }
        | Act::Enable { .. }
        | Act::Mark
        | Act::RecordInstance { .. } => Vec::new(),
    }
}

fn is_node_of(seen: &Observed, name: &str, machine: &NodeId) -> bool {
    seen.heal.node(name).is_some_and(|node| node.belongs_to(machine))
}

pub(in crate::decide) fn operation_of_remedy(seen: &Observed, remedy: &Remedy) -> Operation {
    match remedy {
        // A machine that is being terminated drains itself while it waits, but remains a member.
        Remedy::DrainSelf { .. } if is_unattended(seen) => Operation::Repair,
        Remedy::DrainSelf { .. } | Remedy::Leave { .. } | Remedy::Resign { .. } => leave_operation(seen),
        // A removal is part of a server's replacement, because etcd admits no successor while it lists a dead member.
        Remedy::Remove { .. } | Remedy::RemoveMember { .. } | Remedy::Promote { .. } => {
            replacement_operation(seen)
        }
        Remedy::Demote { .. } | Remedy::Reboot { .. } => Operation::Heal,
        // These change no member, and stop no machine.
        Remedy::Free { .. }
        | Remedy::Forget { .. }
        | Remedy::Withdraw { .. }
        | Remedy::Settle { .. }
        | Remedy::MarkSilent { .. }
        | Remedy::Readmit { .. } => Operation::Repair,
    }
}

/// The row for this machine's request to leave. A broken server need not wait for the others to be healthy.
/// "Unattended" means terminated or powered off, and a machine whose Node is already being deleted counts as that.
pub fn leave_operation(seen: &Observed) -> Operation {
    let is_node_being_deleted = seen.heal.node(&seen.node.name).is_some_and(|node| node.deleting);
    let is_broken = seen.restart.health.unhealthy.as_ref().is_some_and(|unhealthy| unhealthy.is_persistent);

    if is_unattended(seen) || is_node_being_deleted {
        Operation::LeaveUnattended
    } else if is_broken || !seen.record.is_member_server() {
        Operation::LeaveAtOnce
    } else {
        Operation::Leave
    }
}

impl Admitted<Act> {
    /// Converts this proof into one for the feature's step `S`, which its driver needs. `None` for any other act.
    pub fn narrow<S: Step>(&self) -> Option<Admitted<S>> {
        let Act::Feature(step) = &self.0 else { return None };
        step.get().cloned().map(Admitted)
    }
}
