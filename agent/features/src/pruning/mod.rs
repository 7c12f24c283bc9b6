//! Deletes old data that was moved aside, **only while the cluster that also holds it serves without a recovery in
//! between.** The kernel marks such data when it moves it.

mod step;

use muster_core::decide::admission::Operation;
use muster_core::feature::{Feature, View, Work};
use muster_core::gossip::Role;
use muster_core::ledger::{Data, Lineage};

pub use step::Prune;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruning {
    /// The redundant data on this disk that is due for deletion.
    pub due: Option<Prune>,
}

impl Feature for Pruning {
    const NAME: &str = "pruning";
    type Step = Prune;

    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<Prune> {
        Work::of(seen.own.due.clone().filter(|data| find_deletable(seen).as_ref() == Some(&data.lineage)))
    }
}

/// The lineage whose redundant data may be deleted now.
pub fn find_deletable(seen: View<'_, Pruning>) -> Option<Lineage> {
    let Data::Member { role, .. } = seen.record.data else { return None };
    if !seen.kernel.is_ready(role)
        || seen.k3s.damage.only_reports
        || seen.kernel.waits(Operation::Heal).is_some()
    {
        return None;
    }
    seen.record.lineage()
}

#[cfg(test)]
mod tests;
