//! What this machine knows about its backups, to decide on making, copying, testing and uploading them.

use std::time::Duration;

use muster_core::backup::{DAY, StoreCheck};
use muster_core::gossip::BackupClaim;
use muster_core::types::{Instant, Rule};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Backups {
    /// `None` if backups are off, and on a machine that has only a worker token.
    pub local: Option<BackupsSeen>,
    /// Since when this server has been an etcd voter with a ready API.
    pub serving_since: Option<Instant>,
}

/// The local backups, and the results of the last steps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupsSeen {
    /// The wall clock, in seconds since 1970. The names of backups use it.
    pub now_unix: i64,
    pub muster_started_unix: i64,
    /// Whether a step runs in the background.
    pub is_busy: bool,
    /// The newest backup on this disk, and the last one that passed a test here.
    pub local_backups: BackupClaim,
    /// Whether the directory has changed since it was pruned.
    pub needs_pruning: bool,
    /// The newest backup that was made here, until it is uploaded to the store.
    pub pending_upload: Option<String>,
    /// When the last attempt to make or copy a backup ended, and how many have failed in a row.
    pub last_attempt: Option<(Instant, u32)>,
    /// When the last upload failed, and the ID of its backup.
    pub last_failed_upload: Option<(Instant, String)>,
    /// The last check of the store, and when it ended.
    pub store_check: Option<(Instant, StoreCheck)>,
    /// The number of the last completed change of the cluster's settings, and since when Muster has known of it.
    pub last_change: Option<(u64, Instant)>,
    /// When Muster last tested a backup here, whatever the result.
    pub tested_unix: Option<i64>,
    /// Whether that test has failed, even if the machine was too busy for it.
    pub has_test_failed: bool,
    pub step_began_at: Instant,
    /// The causes of the last attempts that failed. The fields above have their times.
    pub causes: BackupCauses,
    /// `None` without a store.
    pub final_backup: Option<FinalBackupSeen>,
}

/// The progress of the final backup, which the last server makes before it is terminated. A restart of Muster
/// repeats the backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FinalBackupSeen {
    pub is_busy: bool,
    /// Whether the store has a snapshot from after the machine's termination began.
    pub has_snapshot: bool,
    /// Whether the store has the database from after k3s stopped.
    pub has_database: bool,
    pub failure: Option<FailedAttempt>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedAttempt {
    pub at: Instant,
    pub cause: String,
}

/// Why the last attempts failed to make or copy, to upload, and to test a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupCauses {
    /// The cause. If k3s has logged an error that no retry cures, also the rule that has the advice for it.
    pub not_made: Option<(String, Option<Rule>)>,
    pub not_uploaded: Option<String>,
    pub test_failure: Option<String>,
}

impl BackupsSeen {
    /// The backoff after repeated failures. Before it ends, the next server makes the overdue backup instead.
    pub const RETRY_DELAY: Duration = Duration::from_secs(300);

    /// Records the end of a test. A failure on an overloaded machine (`was_starved`) may be due to the load, so it is
    /// not reported. But a bad backup looks the same, so a second failure in a row is reported.
    pub fn record_test(&mut self, now_unix: i64, failure: Option<String>, was_starved: bool) {
        // Two failures count as consecutive only within a week. Tests are weekly, and a failed one is retried sooner,
        // so a longer gap means that another machine has passed a test in between.
        let is_retry = self.tested_unix.is_some_and(|at| now_unix.saturating_sub(at) < 7 * DAY);
        let follows_failure = self.has_test_failed && is_retry;

        self.tested_unix = Some(now_unix);
        self.has_test_failed = failure.is_some();
        self.causes.test_failure = if was_starved && !follows_failure { None } else { failure };
    }
}
