//! Frees disk space. It deletes old k3s data that Muster has moved aside and marked as redundant, **but only while
//! the cluster that also holds that data serves, with no recovery in between.** A `Branch` identifies a cluster's
//! history between recoveries. It also deletes the binaries of earlier k3s releases.

mod step;

use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::feature::{Feature, Situation, View, Work};
use muster_core::gossip::Role;
use muster_core::ledger::{Branch, Data};

pub use step::{Prune, PruneStep};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruning {
    /// The redundant data on this disk that is due for deletion.
    pub due: Option<Prune>,
    pub has_unused_binaries: bool,
}

impl Feature for Pruning {
    const NAME: &str = "pruning";
    type Step = PruneStep;
    type Claim = ();

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<PruneStep> {
        let is_due = seen.own.has_unused_binaries && manages_binaries(seen);
        Work::of(is_due.then_some(PruneStep::DeletePrograms))
    }

    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<PruneStep> {
        let due = seen.own.due.clone().filter(|data| find_deletable(seen).as_ref() == Some(&data.branch));
        Work::of(due.map(PruneStep::DeleteData))
    }
}

/// Whether Muster may delete k3s's binaries here. It may not before it has taken another tool's k3s over.
pub fn manages_binaries(seen: View<'_, Pruning>) -> bool {
    seen.record.is_member() && seen.record.pending_adoption_step().is_none()
}

/// The branch whose redundant data may be deleted now.
pub fn find_deletable(seen: View<'_, Pruning>) -> Option<Branch> {
    let Data::Member { role, .. } = seen.record.data else { return None };
    let may_heal = !seen.k3s.damage.is_healing_off && seen.core.waits(Operation::Heal).is_none();
    if seen.core.is_ready(role) && may_heal { seen.record.branch() } else { None }
}

#[cfg(test)]
mod tests;
