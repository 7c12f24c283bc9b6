//! The backups feature: makes backups, and keeps them on several machines and in the store. Restoring
//! is done in `muster_core`. This file connects the feature to the control loop: `plan` chooses the next steps,
//! `claim` gossips which backups are here, and `hold` delays the last server's departure for a final backup.

mod facts;
pub mod final_backup;
mod roster;
mod schedule;
mod step;
mod warnings;

use muster_core::config::Settings;
use muster_core::feature::{Checkpoint, Condition, Feature, Hold, Situation, View, Work};
use muster_core::gossip::{BackupClaim, Role};
use muster_core::status::Status;

pub use facts::{BackupCauses, Backups, BackupsSeen, FailedAttempt, FinalBackupSeen};
pub use roster::build_roster;
pub use step::{BackupStep, FinalStep, RoutineStep};
pub use warnings::warn_not_stored;

impl Feature for Backups {
    const NAME: &str = "backups";
    type Step = BackupStep;
    type Claim = BackupClaim;

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        self.serving_since = seen.core.serves().then(|| earlier.serving_since.unwrap_or(seen.now));
    }

    fn plan(seen: View<'_, Self>, settings: &Settings, situation: Situation<'_>) -> Work<BackupStep> {
        let mut steps = Vec::new();
        if situation.remains_server
            && let Some(snapshot) = final_backup::plan_snapshot(seen)
        {
            steps.push(BackupStep::Final(snapshot));
        }
        if let Some(routine) = schedule::next_step(seen, settings, situation) {
            steps.push(BackupStep::Routine(routine));
        }
        Work::of(steps)
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<BackupClaim> {
        Some(seen.own.local.as_ref()?.local_backups.clone())
    }

    fn show(seen: View<'_, Self>, status: &mut Status) {
        status.notes.extend(warnings::list_warnings(seen));
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.backups = self.local.as_ref().map(|here| here.local_backups.clone());
    }

    fn hold(seen: View<'_, Self>, checkpoint: Checkpoint) -> Option<Hold<BackupStep>> {
        match checkpoint {
            // The last server uploads a snapshot while k3s still serves, and its database once k3s is down.
            Checkpoint::GiveUpVote => final_backup::hold_until_snapshot(seen),
            Checkpoint::StartToLeave => final_backup::hold_until_database(seen),
            _ => None,
        }
    }

    fn has_stored_cluster(seen: View<'_, Self>) -> bool {
        final_backup::is_stored(seen)
    }
}

/// Whether this machine writes the heartbeat that tells readers of the store that the cluster is alive. A server
/// that is still joining does so, too.
pub fn writes_heartbeat(seen: View<'_, Backups>) -> bool {
    // The last server keeps writing it after k3s has stopped. Otherwise a new machine would consider the cluster
    // dead, and restore an older backup before the final one is uploaded.
    (seen.record.role() == Some(Role::Server) && seen.k3s.serves()) || final_backup::has_stopped(seen)
}
