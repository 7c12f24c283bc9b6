//! Runs k3s's reset of etcd, either to recover from a lost quorum or to restore a backup.
//!
//! As a child process of Muster, the reset would share Muster's sandbox and die with it, so it runs as a service
//! of its own, with a time limit. Its log and its files tell whether it succeeded, never its exit code.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_config::Flags;
use muster_core::config::K3sSettings;
use muster_core::control_loop::Outcome;
use muster_core::decide::recover::{ResetSeen, RestoreSeen};
use muster_core::decide::{Binary, K3sWanted};
use muster_core::gossip::Role;
use muster_core::k3s::step::check_data_compatibility;
use muster_core::ledger::{Data, Record, RecoveryStep};
use muster_core::types::{Instant, Known, brief, chain, lock};
use muster_k3s::Paths;
use muster_k3s::config::place;
use muster_k3s::data::reset::{self, ResetFiles, unfinished};
use muster_sys::edge::systemd::Init;
use muster_sys::edge::{clock, fs};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use super::RealWorld;
use super::k3s::K3s;
use super::tasks::Job;

/// How long a service may take to run after its start was ordered.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// A reset's files are named by a recovery number and an attempt. A restore into a new cluster uses the number 0,
/// because recoveries count from 1. `ballot` numbers the attempt to create that cluster.
pub(super) fn restore_files(paths: &Paths, ballot: u64) -> ResetFiles {
    ResetFiles::new(paths, 0, u32::try_from(ballot).unwrap_or(u32::MAX))
}

/// The error that another machine, named here, holds the right to restore the cluster.
#[derive(Debug, thiserror::Error)]
#[error("{0} restores this cluster, or has done so")]
pub(super) struct RestoreClaimed(pub(super) String);

impl RestoreClaimed {
    pub(super) fn by(error: &anyhow::Error) -> Option<String> {
        error.downcast_ref().map(|Self(name)| name.clone())
    }
}

/// The error that the backup's k3s release must be installed first, because the installed k3s is older or
/// cannot start on the backup's data.
#[derive(Debug, thiserror::Error)]
#[error("it was made with k3s {0}, which is installed first")]
pub(super) struct NeedsRelease(pub(super) String);

/// No copy of a backup is intact.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub(super) struct DamagedBackup {
    pub(super) id: String,
    pub(super) cause: String,
}

/// The state of a reset in progress. It is prepared in the background, because its copies may take minutes.
#[derive(Default)]
pub(super) struct Reset {
    job: Job<anyhow::Result<()>>,
    begun_at: Option<Instant>,
    failure: Option<String>,
    /// The other machine that has the right to restore the cluster, if that made the preparation fail.
    pub(super) restorer: Option<String>,
    /// The release of the backup, if it must replace the installed one.
    pub(super) backup_release: Option<String>,
    awaits_release: bool,
    /// Whether the installed k3s may restore the backup, because the backup's patch release could not be fetched.
    pub(super) accepts_older_patch: bool,
    /// The backup for which this machine's right to restore is final, so that no other machine may restore it.
    pub(super) sealed_backup: Option<String>,
    /// k3s's settings in the restored backup, which Muster itself does not have yet.
    pub(super) settings: Option<K3sSettings>,
    /// Muster's own flags, which also apply to those settings.
    pub(super) flags: Flags,
    /// The IDs of the backups that have no intact copy.
    damaged: BTreeSet<String>,
    /// The backup that `failure` is about.
    attempted_backup: String,
}

impl Reset {
    pub(super) fn new(flags: &Flags) -> Self {
        Self { flags: flags.clone(), ..Self::default() }
    }

    /// The progress of a reset that is due.
    pub(super) async fn read(&mut self, record: &Record, k3s: &K3s) -> RestoreSeen {
        match &record.data {
            Data::Recovering { number, attempt, step: RecoveryStep::Resetting, .. } => RestoreSeen {
                reset: self.poll_progress(&ResetFiles::new(&k3s.paths, *number, *attempt), k3s).await,
                ..RestoreSeen::default()
            },
            Data::Provisional { ballot, restores: Some(backup) } => {
                if self.attempted_backup != *backup {
                    self.attempted_backup.clone_from(backup);
                    self.failure = None;
                }
                RestoreSeen {
                    reset: self.poll_progress(&restore_files(&k3s.paths, ballot.counter), k3s).await,
                    sealed: self.sealed_backup.as_ref() == Some(backup),
                    restorer: self.restorer.clone(),
                    damaged_backups: self.damaged.clone(),
                }
            }
            _ => RestoreSeen::default(),
        }
    }

    /// Collects the result of a finished preparation, and returns whether a preparation is still running.
    pub(super) fn poll_is_preparing(&mut self) -> bool {
        if let Some(result) = self.job.poll() {
            let error = result.err();
            self.restorer = error.as_ref().and_then(RestoreClaimed::by);
            self.failure = error.as_ref().map(|cause| format!("{cause:#}"));
            if let Some(NeedsRelease(release)) = error.as_ref().and_then(|error| error.downcast_ref()) {
                self.backup_release = Some(release.clone());
                self.awaits_release = true;
            }
            if let Some(DamagedBackup { id, cause }) = error.as_ref().and_then(|error| error.downcast_ref()) {
                tracing::warn!(id, cause, "a backup cannot be restored");
                self.damaged.insert(id.clone());
            }
        }
        self.job.is_pending()
    }

    /// Prepares a reset in the background, then starts its service.
    pub(super) fn begin(
        &mut self,
        wake: &Arc<Notify>,
        work: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        if self.job.begin(wake, work) {
            (self.begun_at, self.failure) = (Some(clock::now()), None);
        }
    }

    /// Stops waiting for the backup's release of k3s if its download has failed and the installed k3s can read the
    /// backup, so that a lost cluster does not stay down for a patch release.
    pub(super) fn give_up_patch_release(&mut self, binary: &Binary, k3s: &K3s) {
        let has_download_failed = self.awaits_release && matches!(binary, Binary::Failed { .. });
        let Some(release) = &self.backup_release else { return };
        if !has_download_failed || check_data_compatibility(release, &k3s.version()).is_err() {
            return;
        }

        tracing::warn!(release, "no source has the backup's k3s, so the installed one restores it");
        self.backup_release = None;
        self.accepts_older_patch = true;
        self.awaits_release = false;
        self.failure = None;
    }

    /// Collects a finished preparation, and returns how far the reset has got.
    async fn poll_progress(&mut self, files: &ResetFiles, k3s: &K3s) -> ResetSeen {
        if self.poll_is_preparing() {
            return ResetSeen::Running;
        }
        if self.awaits_release && self.backup_release == Some(k3s.version()) {
            self.awaits_release = false;
            self.failure = None;
        }
        let elapsed = self.begun_at.map(|begun_at| clock::now() - begun_at);
        if let Some(cause) = self.failure.clone() {
            return ResetSeen::Failed(cause, elapsed);
        }
        match k3s.init.state(reset::SERVICE).await {
            Known::Yes(state) if !state.is_down() => return ResetSeen::Running,
            Known::Yes(_) | Known::Absent => {}
            Known::Unknown(unread) => return ResetSeen::Unknown(unread.to_string()),
        }
        let log = match fs::read(&files.log) {
            // k3s's log may hold invalid UTF-8.
            Ok(bytes) => bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) => return ResetSeen::Unknown(chain(&error)),
        };
        let wal = fs::known_there(&k3s.paths.data_dir.join("server/db/etcd/member/wal"));
        match reset::judge(log.as_deref(), &wal) {
            reset::ResetOutcome::NotRun => ResetSeen::NotRun,
            reset::ResetOutcome::Succeeded => ResetSeen::Succeeded,
            reset::ResetOutcome::Failed(cause) => ResetSeen::Failed(brief(&cause), elapsed),
        }
    }
}

impl RealWorld {
    /// Copies the snapshots aside, then writes and starts the reset's service.
    pub(super) fn reset_etcd(&mut self, number: u64, attempt: u32) -> anyhow::Result<Outcome> {
        let record = lock(&self.ledger).record().clone();
        let Some(ca) = record.certificate.map(|certificate| certificate.ca_hash.clone()) else {
            return Ok(Outcome::Refused("there is no certificate".to_owned()));
        };
        let backup = record.recovery.as_ref().and_then(|recovery| recovery.restores.as_ref());
        let backup_file = backup.map(|backup| reset::snapshot_path(&self.k3s.paths, backup));
        if let Some(missing) = backup_file.as_ref().filter(|path| fs::known_there(path).is_absent()) {
            anyhow::bail!("{} is gone: run muster recover --from again", missing.display());
        }
        let Some(spec) = self.spec(&K3sWanted::InCluster { role: Role::Server, server: None, ca })? else {
            return Ok(Outcome::Refused("there is no configuration for a server".to_owned()));
        };
        if self.reset.poll_is_preparing() {
            return Ok(Outcome::AlreadySo);
        }

        let files = ResetFiles::new(&self.k3s.paths, number, attempt);
        let rendered =
            reset::files(&spec, &self.k3s.paths, &files, backup_file.as_deref(), self.k3s.init.kind());
        let log = files.log.clone();
        let (paths, init) = (self.k3s.paths.clone(), Arc::clone(&self.k3s.init));
        self.reset.begin(&self.wake, async move {
            // If an interrupted reset only has to be completed, no new reset is run.
            if unfinished::finish_reset(paths.data_dir.clone(), log.clone()).await? {
                return Ok(());
            }

            let prepared = spawn_blocking(move || {
                prepare_data_for_reset(&paths, number, &files.log)?;
                if spec.encrypts()
                    && let Some(snapshot) = backup_file
                {
                    muster_k3s::secrets::key_file::prepare_for_restore(&paths, &snapshot)?;
                }
                place::put(&rendered)?;
                anyhow::Ok(())
            });
            prepared.await??;
            start(init.as_ref(), &log).await
        });
        Ok(Outcome::Begun)
    }
}

/// Copies etcd's snapshots aside, and removes what an earlier attempt has left.
fn prepare_data_for_reset(paths: &Paths, number: u64, log: &Path) -> anyhow::Result<()> {
    let copied = reset::keep_snapshots(paths, number)?;
    if copied > 0 {
        tracing::warn!(copied, "snapshots were copied aside before etcd's members are reset");
    }
    // Files of an earlier attempt would be taken for this one's, or make k3s refuse it.
    fs::remove(log)?;
    fs::remove(&paths.data_dir.join("server/db/reset-flag"))?;
    Ok(())
}

/// Starts the reset's service and waits until it runs or has left its log. The init system only queues the
/// start: until then, the service would look as if it had ended.
pub(super) async fn start(init: &dyn Init, log: &Path) -> anyhow::Result<()> {
    init.reload().await?;
    init.start(reset::SERVICE).await?;
    let until = clock::now() + START_TIMEOUT;
    while clock::now() < until {
        let state = init.state(reset::SERVICE).await.assume_absent("the loop reads the state again");
        let is_up = state.is_some_and(|state| !state.is_down());
        // A service that has already ended has left its log.
        if is_up || fs::known_there(log).assume_absent("the loop looks for the log again").is_some() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    anyhow::bail!("{} did not start within {} s", reset::SERVICE, START_TIMEOUT.as_secs())
}

#[cfg(test)]
mod tests;
