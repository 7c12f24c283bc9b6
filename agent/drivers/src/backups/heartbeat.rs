//! Writes a heartbeat to the store (the backup bucket), which tells new machines that the cluster is alive. It has
//! its own task, because an upload or a test restore can outlast the silence that triggers an automatic restore.
//! Only the cluster that owns the bucket's folder writes there. Any other cluster warns the operator.
//! After `backup.bucket` has changed, the task also records the move in the former stores.

use std::sync::Arc;
use std::time::Duration;

use muster_backup::store::{HeaderCache, Store};
use muster_core::backup::{FolderRole, HEARTBEAT_SILENCE, Roster};
use muster_core::decide::precedence::Rivalry;
use muster_core::founding::Certificate;
use muster_core::types::{ClusterId, Instant, Rule, Why};
use muster_sys::edge::clock;
use muster_sys::edge::store::{StoreError, failed};
use tokio::sync::watch;

use muster_daemon::engine::tasks::{Output, Sensor};

/// The interval between heartbeats. If the heartbeats stop, new machines may restore the cluster.
const INTERVAL: Duration = Duration::from_secs(60);
const MIN_PAUSE: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A store that the cluster has left must not delay the heartbeat for long.
const FORMER_STORE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq)]
pub(super) struct HeartbeatInput {
    /// The machines that may hold the cluster's data.
    pub(super) roster: Roster,
    pub(super) certificate: Arc<Certificate>,
    pub(super) rivalry: Option<Rivalry>,
}

/// A store in which new machines may still look for the cluster.
#[derive(Clone)]
pub(super) struct FormerStore {
    pub(super) store: Arc<Store>,
    /// Whether this machine's configuration files name this store.
    pub(super) is_in_config_files: bool,
}

pub(super) struct HeartbeatWriter {
    pub(super) store: Option<Arc<Store>>,
    pub(super) former_stores: Vec<FormerStore>,
    /// Whether new machines restore a silent cluster automatically.
    pub(super) restores_automatically: bool,
    pub(super) input: watch::Receiver<Option<HeartbeatInput>>,
    pub(super) started_at: Instant,
    pub(super) cache: HeaderCache,
    /// The machine that has restored a copy of this cluster, if this server has since taken the folder back.
    pub(super) copied_by: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct HeartbeatSeen {
    pub(super) warnings: Vec<Why>,
    /// Whether this cluster is a restored copy of the one that owns the folder.
    pub(super) is_copy: bool,
}

enum Outcome {
    /// No retry is needed. Holds a warning for the operator, if there is one.
    Finished(Option<Why>),
    /// This cluster is a copy of the one that owns the folder.
    Copy(Why),
    /// Another cluster wrote a heartbeat shortly before this task started, and may have been destroyed since.
    Undecided,
}

impl HeartbeatWriter {
    async fn write(&mut self, input: &HeartbeatInput) -> Result<Outcome, StoreError> {
        let HeartbeatInput { roster, certificate, rivalry } = input;
        let Some(store) = &self.store else { return Ok(Outcome::Finished(None)) };
        let folder = store.read_folder(&certificate.cluster_id, &mut self.cache).await?;

        match folder.find_role_for_heartbeat(certificate, roster.recovery, rivalry.as_ref()) {
            FolderRole::Owner => {
                store.write_heartbeat(&folder.complete_roster(roster, certificate)).await?;
                if let Some(restorer) = folder.find_restore_presuming_our_loss(certificate) {
                    self.copied_by = Some(restorer.name.clone());
                }
                Ok(Outcome::Finished(self.copied_by.as_deref().map(describe_copy)))
            }
            FolderRole::Copy { owner } => {
                let consequence = "this cluster is a copy of it, and stores no backups";
                Ok(Outcome::Copy(describe_owner(&owner, consequence, &store.heartbeat_key())))
            }
            FolderRole::Guest { owner } => {
                // Wait if the owner has been silent since this task started, but not long enough to count as gone.
                let task_age = clock::now() - self.started_at;
                if folder.heartbeat.is_some_and(|last| last.age >= task_age && last.age < HEARTBEAT_SILENCE) {
                    return Ok(Outcome::Undecided);
                }
                let consequence = "this cluster is not restored without an operator";
                Ok(Outcome::Finished(Some(describe_owner(&owner, consequence, &store.heartbeat_key()))))
            }
        }
    }

    /// Tells the former stores where the backups are now. Warns if the configuration files still name such a store.
    async fn record_move(&mut self, input: &HeartbeatInput) -> Option<Why> {
        let HeartbeatInput { roster, certificate, rivalry } = input;
        let to = self.store.as_ref().map_or("its own machines", |store| store.name()).to_owned();
        let mut warning = None;

        for FormerStore { store, is_in_config_files } in &self.former_stores {
            let write = async {
                let folder = store.read_folder(&certificate.cluster_id, &mut self.cache).await?;
                match folder.find_role_for_heartbeat(certificate, roster.recovery, rivalry.as_ref()) {
                    FolderRole::Owner => store.write_heartbeat(&Roster::moved(certificate, &to)).await,
                    FolderRole::Guest { .. } | FolderRole::Copy { .. } => Ok(()),
                }
            };
            let result = tokio::time::timeout(FORMER_STORE_TIMEOUT, write).await;
            let failure = result.unwrap_or_else(|_| Err(failed("it does not answer"))).err();

            if *is_in_config_files {
                warning = Some(describe_move(store.name(), &to, failure.as_ref()));
            }
        }
        warning
    }
}

fn describe_copy(by: &str) -> Why {
    Why::new(
        Rule::TwoClusters,
        format!(
            "{by} restored a copy while this cluster was unreachable. This cluster has taken the \
             bucket back"
        ),
        "keep one of the two: docs/backups.md#if-the-original-returns. Then end this \
         warning: systemctl restart muster",
    )
}

fn describe_owner(owner: &ClusterId, consequence: &str, heartbeat: &str) -> Why {
    let detail = format!("the folder in the bucket belongs to cluster {}, so {consequence}", owner.short());
    let next = format!(
        "set another folder in backup.bucket. Only if the other cluster is destroyed, give \
         this one the folder: delete {heartbeat} in the bucket"
    );
    Why::new(Rule::StoreShared, detail, next)
}

fn describe_move(from: &str, to: &str, failure: Option<&StoreError>) -> Why {
    let detail = format!("backups go to {to}, but this server's files name {from}");
    let next = match failure {
        None => "change the configuration of new machines. With the old one, they restore nothing".to_owned(),
        Some(cause) => format!(
            "change the configuration of new machines. With the old one, they may restore an old backup, \
             because the move is not recorded there: {cause}"
        ),
    };
    Why::new(Rule::StoreMoved, detail, next)
}

impl Sensor for HeartbeatWriter {
    type Reading = HeartbeatSeen;

    async fn read(&mut self, output: &Output<HeartbeatSeen>) -> Duration {
        let Some(input) = self.input.borrow_and_update().clone() else {
            return RETRY_DELAY;
        };
        // Write to the former stores first, so that the real heartbeat wins if two endpoints lead to one folder.
        let move_warning = self.record_move(&input).await;

        let attempt = self.write(&input).await;
        let is_copy = matches!(attempt, Ok(Outcome::Copy(_)));
        let (warning, should_retry) = match attempt {
            Ok(Outcome::Copy(why)) => (Some(why), false),
            Ok(Outcome::Finished(warning)) => (warning, false),
            Ok(Outcome::Undecided) => (None, true),
            Err(cause) if self.restores_automatically => {
                let why = Why::new(
                    Rule::BackupNotStored,
                    format!("this server could not write to the bucket that the cluster runs: {cause}"),
                    "fix the cause soon: new machines that reach no server restore the cluster next to \
                     this one after 5 minutes without such a mark; tried again every 5 seconds",
                );
                (Some(why), true)
            }
            // No warning here, because the store check and the backup uploads report the same error.
            Err(cause) => (None, !matches!(cause, StoreError::Denied(_))),
        };
        let warnings: Vec<Why> = warning.into_iter().chain(move_warning).collect();
        for why in warnings.iter().filter(|why| !output.peek(|last| last.warnings.contains(why))) {
            tracing::warn!(rule = %why.rule, "{}", why.detail);
        }
        output.publish(HeartbeatSeen { warnings, is_copy });

        if should_retry {
            return RETRY_DELAY;
        }
        // Wait out the interval here, so that a change of the servers can cut it short: the stored roster must list
        // a new server before it votes.
        let _ = tokio::time::timeout(INTERVAL, self.input.changed()).await;
        MIN_PAUSE
    }
}

#[cfg(test)]
mod tests;
