//! Saves the cluster's data in the store when all servers are being terminated. Each server
//! uploads a snapshot at once, because it may be gone before it can leave the cluster. The last one also uploads a
//! final backup. A machine "ends" when it is being terminated.
//!
//! The invariant: once the last machine may go, the store has every acknowledged write. So k3s stops before the
//! final copy is made. The server remains a member with its data, because the machine may be switched on again.

use std::time::Duration;

use muster_core::decide::heal::quorum::is_only_voter;
use muster_core::feature::{FAST_TICK, Hold, View, WAITING_TICK};
use muster_core::gossip::Role;
use muster_core::types::{Datastore, Phase, Rule, Why};

use super::facts::{Backups, FinalBackupSeen};
use super::step::{BackupStep, FinalStep};

const RETRY_DELAY: Duration = Duration::from_secs(3);

/// How far a server's termination has come. A later stage needs a backup of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The termination has begun, and there is still time to leave the cluster.
    Ending,
    /// The termination is imminent, and other servers are still members.
    Stuck,
    /// It has become the last server, and its k3s runs.
    Last,
    /// It is the last server, and its k3s is down.
    Stopped,
}

impl Stage {
    pub fn of(seen: View<'_, Backups>) -> Option<Self> {
        if !is_ending_server(seen) {
            return None;
        }

        Some(if has_stopped(seen) {
            Self::Stopped
        } else if is_due(seen) {
            Self::Last
        } else if seen.core.is_short_of_time() {
            Self::Stuck
        } else {
            Self::Ending
        })
    }

    /// Whether the `earlier` stage's backup is enough. `Last` reuses a backup from `Stuck`, because no time is left.
    pub fn can_reuse_backup_of(self, earlier: Self) -> bool {
        self == earlier || (earlier, self) == (Self::Stuck, Self::Last)
    }
}

/// Whether the store has every write, so that this machine may go.
pub fn is_stored(seen: View<'_, Backups>) -> bool {
    has_stopped(seen) && find_progress(seen).is_some_and(|progress| progress.has_database)
}

/// Whether this is the last server, its machine ends, and its k3s is down.
pub(super) fn has_stopped(seen: View<'_, Backups>) -> bool {
    is_due(seen) && seen.core.is_stopped(Role::Server)
}

/// Whether a final backup is due: this is the last server of a cluster with a store, and its machine ends.
pub(super) fn is_due(seen: View<'_, Backups>) -> bool {
    let is_last_server = seen.record.voters.keys().eq([&seen.node.name]);
    // A server that asks its scaling group to keep it makes no final backup. That would leave it alive with k3s
    // stopped, and no machine could take its place.
    is_last_server && is_ending_server(seen) && !seen.core.refuses_termination()
}

/// Whether this is a server that ends, and has current etcd data and a store to save it in.
fn is_ending_server(seen: View<'_, Backups>) -> bool {
    let has_store = find_progress(seen).is_some();
    let is_ending = seen.core.is_unattended() && seen.record.is_member_server();
    if !has_store || !is_ending || seen.core.datastore() != Datastore::Etcd {
        return false;
    }

    // If a peer's cluster of a later era has replaced this one, this old data must not become the newest backup.
    // Peers without a cluster do not count, because they may be waiting to restore this very backup.
    let mut clusters = seen.live().filter_map(|claim| claim.certificate.as_ref());
    let is_outdated = clusters.any(|other| other.era > seen.record.era);
    !is_outdated
}

/// `None` without a store.
fn find_progress(seen: View<'_, Backups>) -> Option<&FinalBackupSeen> {
    seen.own.local.as_ref()?.final_backup.as_ref()
}

/// Plans a snapshot if this server ends and no other one stays. The snapshot runs in the background.
pub(super) fn plan_snapshot(seen: View<'_, Backups>) -> Option<FinalStep> {
    if !is_ending_server(seen) {
        return None;
    }
    let progress = find_progress(seen)?;
    let is_needed = seen.core.serves() && !progress.has_snapshot && !seen.core.has_staying_server();

    (is_needed && may_begin(seen, progress)).then_some(FinalStep::StoreSnapshot)
}

fn may_begin(seen: View<'_, Backups>, progress: &FinalBackupSeen) -> bool {
    !progress.is_busy && progress.failure.as_ref().is_none_or(|failure| seen.age(failure.at) >= RETRY_DELAY)
}

/// Keeps the last server in the cluster while k3s serves, and stops k3s once the store has a snapshot.
pub(super) fn hold_until_snapshot(seen: View<'_, Backups>) -> Option<Hold<BackupStep>> {
    let members = seen.k3s.members.yes()?;
    if !is_due(seen) || !is_only_voter(members, &seen.node.name) {
        return None;
    }

    let progress = find_progress(seen)?;
    // Until the snapshot is stored there is no step here, because `plan_snapshot` plans the upload.
    let step = progress.has_snapshot.then_some(FinalStep::StopK3s);
    Some(hold_for_step(seen, progress, step))
}

/// Uploads the database once k3s is down. k3s stays down until the machine boots again, or its termination notice
/// is withdrawn.
pub(super) fn hold_until_database(seen: View<'_, Backups>) -> Option<Hold<BackupStep>> {
    let has_server_to_join = seen.core.find_join_server().is_some();
    if !has_stopped(seen) || has_server_to_join {
        return None;
    }
    let progress = find_progress(seen)?;
    if !progress.has_database {
        return Some(hold_for_step(seen, progress, Some(FinalStep::StoreDatabase)));
    }

    let detail = "this is the last server; k3s is stopped, and the bucket has its final backup";
    let next = "the machine may end. If it starts again, the cluster continues here";
    Some(Hold::new(Phase::Degraded, Why::new(Rule::FinalBackupStored, detail, next), None, WAITING_TICK))
}

fn hold_for_step(
    seen: View<'_, Backups>,
    progress: &FinalBackupSeen,
    step: Option<FinalStep>,
) -> Hold<BackupStep> {
    let next = match &progress.failure {
        Some(failure) => format!("its final backup has failed, and is tried again: {}", failure.cause),
        None => "it stops k3s, and puts a final backup into the bucket".to_owned(),
    };
    let why =
        Why::new(Rule::FinalBackup, "this is the last server, and its machine is being terminated", next);

    let step = if may_begin(seen, progress) { step.map(BackupStep::Final) } else { None };
    Hold::new(Phase::Degraded, why, step, FAST_TICK)
}

#[cfg(test)]
mod tests;
