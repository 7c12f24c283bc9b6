//! The feature that changes the settings of the whole cluster. Each machine saves a copy of the revisions, gossips
//! its stamp, and fetches newer copies from its peers. `keeper.rs` applies a copy on one machine.

mod ignored;
pub mod import;
mod keeper;
pub mod progress;
pub mod receipt;
pub mod rollout;
mod step;
mod urgent_restart;

use muster_core::config::Settings;
use muster_core::config::revisions::{Progress, RevisionClaim, Stage, Stamp};
use muster_core::feature::{Condition, Feature, RevisionSeen, Situation, View, Work};
use muster_core::gossip::Role;
use muster_core::types::{Known, PlannedOperation, QueueEntry, QueueState};

pub use keeper::{Applied, RevisionKeeper, RevisionStore};
pub use step::RevisionStep;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    pub revision: RevisionSeen,
    /// The newest copy that another machine has, and that this one has neither fetched nor refused.
    pub missing_copy: Option<Stamp>,
}

impl Feature for ClusterSettings {
    const NAME: &str = "revisions";
    type Step = RevisionStep;
    type Claim = RevisionClaim;

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<RevisionStep> {
        let Some(local_copy) = &seen.own.revision.claim else { return Work::default() };
        if seen.record.certificate.is_some() {
            // `Follow` saves the newest copy, and updates this machine's files from it.
            let fetch = seen.own.missing_copy.clone().map(RevisionStep::Fetch);
            return Work::of([RevisionStep::Follow].into_iter().chain(fetch));
        }
        // After `muster reset`, the files that the old cluster distributed must not reach a new cluster.
        let is_blank = seen.record.is_new() && local_copy.stamp.is_none();
        Work::of(is_blank.then_some(RevisionStep::RemoveFiles))
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<RevisionClaim> {
        seen.own.revision.claim.clone()
    }

    /// Reports a running rollout to the queue of operations. A waiting one is known only to the operator's command.
    fn find_planned(seen: View<'_, Self>) -> Known<QueueEntry> {
        let mut claims = Vec::from_iter(&seen.own.revision.claim);
        claims.extend(seen.trusted_members().filter_map(|claim| claim.restart.revision.as_deref()));
        let newest = claims.iter().filter_map(|claim| claim.stamp.as_ref()).max();
        if newest.is_none_or(|stamp| stamp.stage != Stage::Rolling) {
            return Known::Absent;
        }

        // Keep the machines that have not applied the newest copy yet.
        claims.retain(|claim| claim.stamp.as_ref() != newest || claim.progress != Progress::Applied);
        Known::Yes(QueueEntry {
            state: QueueState::Running,
            operation: PlannedOperation::Revision,
            machines_left: claims.len(),
        })
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.revision = self.revision.clone();
    }
}
