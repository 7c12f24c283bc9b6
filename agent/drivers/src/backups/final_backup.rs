//! Makes the last backups of a server that is about to be terminated. It uploads a snapshot while k3s runs, stops
//! k3s, and then uploads etcd's database. This has a job of its own, so that no routine backup step delays it.

use std::sync::Arc;

use anyhow::Context as _;
use muster_backup::Reason;
use muster_core::control_loop::Outcome;
use muster_core::feature::View;
use muster_core::founding::Certificate;
use muster_core::types::{Rule, recovery};
use muster_policies::backups::final_backup::Stage;
use muster_policies::backups::{Backups, FailedAttempt, FinalBackupSeen, FinalStep};
use muster_sys::edge::clock;

use super::BackupDriver;
use super::worker::Worker;
use muster_daemon::engine::context::Controls;

#[derive(Default)]
pub(super) struct FinalBackup {
    /// The stage of the server's shutdown in which the backups so far were made.
    stage: Option<Stage>,
    /// The ID of a backup whose upload has failed. The next attempt uploads it instead of making a new one.
    unuploaded_id: Option<String>,
    pub(super) seen: FinalBackupSeen,
}

enum Attempt {
    Stored,
    Failed { cause: anyhow::Error, unuploaded_id: Option<String> },
}

impl FinalBackup {
    fn record_result(&mut self, result: Attempt) {
        match result {
            Attempt::Stored => {
                self.seen = FinalBackupSeen {
                    has_snapshot: true,
                    has_database: self.stage == Some(Stage::Stopped),
                    ..Default::default()
                };
            }
            Attempt::Failed { cause, unuploaded_id } => {
                tracing::warn!(rule = %Rule::FinalBackup, "{cause:#}");
                self.seen.failure = Some(FailedAttempt { at: clock::now(), cause: format!("{cause:#}") });
                self.unuploaded_id = unuploaded_id;
            }
        }
    }

    /// Whether the work so far belongs to an earlier stage, so that its backup may lack writes.
    pub(super) fn is_outdated(&self, seen: View<'_, Backups>) -> bool {
        let (Some(current), Some(earlier)) = (Stage::of(seen), self.stage) else { return true };
        !current.can_reuse_backup_of(earlier)
    }

    pub(super) fn discard_outdated_work(&mut self, seen: View<'_, Backups>) {
        if self.is_outdated(seen) {
            *self = Self { stage: Stage::of(seen), ..Self::default() };
        }
    }

    pub(super) async fn perform(
        &mut self,
        step: FinalStep,
        worker: Option<Arc<Worker>>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        if step == FinalStep::StopK3s {
            return Ok(controls.stop_server().await);
        }

        let work = FinalWork {
            worker: worker.context("this machine makes no backups")?,
            certificate: controls.record().certificate.context("there is no cluster")?,
            recovery: recovery::recovery_number(controls.record().recovery.as_ref()),
            k3s_release: controls.k3s().version(),
            step,
        };
        let unuploaded_id = self.unuploaded_id.take();
        // The job itself never fails, because a failed attempt must also report the backup that it has made.
        let job = async move { Ok(work.attempt(unuploaded_id).await) };
        let on_finished = |driver: &mut BackupDriver, result| driver.final_backup.record_result(result);
        Ok(controls.start_job(job, on_finished))
    }
}

struct FinalWork {
    worker: Arc<Worker>,
    certificate: Arc<Certificate>,
    /// The number of the cluster's last recovery from a lost quorum.
    recovery: u64,
    k3s_release: String,
    step: FinalStep,
}

impl FinalWork {
    async fn attempt(self, unuploaded_id: Option<String>) -> Attempt {
        let id = match unuploaded_id {
            Some(id) => id,
            None => match self.make_backup().await {
                Ok(id) => id,
                Err(cause) => return Attempt::Failed { cause, unuploaded_id: None },
            },
        };

        match self.worker.store_backup(&id, &self.certificate, self.recovery).await {
            Ok(()) => Attempt::Stored,
            Err(cause) => Attempt::Failed { cause, unuploaded_id: Some(id) },
        }
    }

    async fn make_backup(&self) -> anyhow::Result<String> {
        let Worker { maker, finder, .. } = &*self.worker;
        let maker =
            if self.step == FinalStep::StoreDatabase { maker.for_stopped_etcd() } else { maker.clone() };
        Ok(maker.make(&finder.http, &self.certificate, &self.k3s_release, Reason::Schedule).await?.id)
    }
}
