//! Carries out the last server's final backup. It has a job of its own, so that no drill or copy delays it.

use std::sync::Arc;

use anyhow::Context as _;
use muster_core::backup::{FailedAttempt, FinalBackupSeen};

use super::worker::Worker;
use crate::backup::Reason;
use crate::decide::Observed;
use crate::decide::final_backup::{FinalStep, has_stopped, is_due};
use crate::edge::clock;
use crate::engine::tasks::Job;
use crate::engine::{Outcome, Real};
use crate::founding::Certificate;
use crate::types::{Rule, lock};

#[derive(Default)]
pub(super) struct FinalBackup {
    job: Job<Attempt>,
    /// Whether the work so far is on the database of a stopped k3s.
    is_k3s_stopped: bool,
    /// A backup whose upload has failed. It is not made again.
    unstored: Option<String>,
    seen: FinalBackupSeen,
}

enum Attempt {
    Stored,
    Failed { cause: anyhow::Error, unstored: Option<String> },
}

impl FinalBackup {
    pub(super) fn read(&mut self) -> FinalBackupSeen {
        match self.job.poll() {
            Some(Attempt::Stored) => {
                self.seen = FinalBackupSeen {
                    has_snapshot: true,
                    has_database: self.is_k3s_stopped,
                    ..Default::default()
                };
            }
            Some(Attempt::Failed { cause, unstored }) => {
                tracing::warn!(rule = %Rule::FinalBackup, "{cause:#}");
                self.seen.failure =
                    Some(FailedAttempt { at: clock::since_boot(), cause: format!("{cause:#}") });
                self.unstored = unstored;
            }
            None => {}
        }
        FinalBackupSeen { is_busy: self.job.runs(), ..self.seen.clone() }
    }

    /// A backup from before k3s stopped or started may lack writes.
    pub(super) fn discard_outdated_work(&mut self, seen: &Observed) {
        let is_k3s_stopped = has_stopped(seen);
        if !is_due(seen) || self.is_k3s_stopped != is_k3s_stopped {
            *self = Self { is_k3s_stopped, ..Self::default() };
        }
    }
}

impl Real {
    pub(crate) async fn continue_final_backup(&mut self, step: FinalStep) -> anyhow::Result<Outcome> {
        if step == FinalStep::StopK3s {
            self.floating.stop().await;
            return Ok(self.k3s.stop_out_of_turn().await);
        }

        let work = FinalWork {
            worker: self.backups.worker.clone().context("this machine makes no backups")?,
            certificate: lock(&self.ledger).record().certificate.clone().context("there is no cluster")?,
            k3s: self.k3s.version(),
            step,
        };
        let state = &mut self.backups.final_backup;
        state.job.begin(&self.wake, work.attempt(state.unstored.take()));
        Ok(Outcome::Begun)
    }
}

struct FinalWork {
    worker: Arc<Worker>,
    certificate: Arc<Certificate>,
    k3s: String,
    step: FinalStep,
}

impl FinalWork {
    async fn attempt(self, unstored: Option<String>) -> Attempt {
        let made = match unstored {
            Some(id) => Ok(id),
            None => self.make_backup().await,
        };
        let id = match made {
            Ok(id) => id,
            Err(cause) => return Attempt::Failed { cause, unstored: None },
        };

        match self.worker.store_backup(&id).await {
            Ok(()) => Attempt::Stored,
            Err(cause) => Attempt::Failed { cause, unstored: Some(id) },
        }
    }

    async fn make_backup(&self) -> anyhow::Result<String> {
        let Worker { maker, finder, .. } = &*self.worker;
        let maker =
            if self.step == FinalStep::StoreDatabase { maker.for_stopped_etcd() } else { maker.clone() };
        Ok(maker.make(&finder.http, &self.certificate, &self.k3s, Reason::Schedule).await?.id)
    }
}
