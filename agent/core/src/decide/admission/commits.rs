//! Checks each write of the ledger against the admission table. Some operations begin
//! with such a write, and their later acts are not checked, so the write is the last chance to refuse them.

use super::{AdmissionPoint, Admitted, Hazard, Operation, Refusal, admit, hazard, leave_operation};
use crate::config::Settings;
use crate::decide::damage::find_need_for_data;
use crate::decide::observed::Observed;
use crate::decide::rules::Case;
use crate::gossip::Role;
use crate::ledger::{Data, Record};
use crate::types::{AdoptionStep, Rule};

/// The only way to get the value that [`crate::control_loop::World::commit`] takes. `discarded_by` is the rule that
/// gives up this machine's data in this write.
pub fn admit_commit(
    seen: &Observed,
    settings: &Settings,
    next: Record,
    discarded_by: Option<Rule>,
) -> Result<Admitted<Record>, Refusal> {
    if let Some(operation) = find_operation(seen, &next, discarded_by) {
        admit(operation, AdmissionPoint::Act, |asked| match (operation, asked, &seen.record.certificate) {
            // A rejoin discards this server's data, so it has its own test of whether the cluster needs that data.
            (Operation::Rejoin, Hazard::Needed, Some(certificate)) => {
                find_need_for_data(&Case { seen, settings, certificate, role: Role::Server })
            }
            _ => hazard(seen, asked),
        })?;
    }
    Ok(Admitted(next))
}

/// The operation that writing `next` begins. `None` if the write only records facts, creates or joins a cluster,
/// or continues an operation.
fn find_operation(seen: &Observed, next: &Record, discarded_by: Option<Rule>) -> Option<Operation> {
    let is_recovering = |record: &Record| matches!(record.data, Data::Recovering { .. });
    let is_watching = |record: &Record| record.pending_adoption_step() == Some(AdoptionStep::Watching);

    if is_watching(&seen.record) && !is_watching(next) {
        return Some(Operation::TakeOver);
    }
    if is_recovering(next) && !is_recovering(&seen.record) {
        return Some(Operation::Recover);
    }
    let ends_membership = seen.record.is_member() && !next.is_member();
    if !ends_membership {
        return None;
    }

    Some(match discarded_by {
        Some(Rule::DataDamaged) => Operation::Rejoin,
        // Only an agent's leave begins here. A server's leave was admitted when it removed its etcd member.
        Some(Rule::Leaving) if !seen.record.is_member_server() => leave_operation(seen),
        _ => Operation::Repair,
    })
}
