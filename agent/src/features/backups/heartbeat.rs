//! Records in the store that the cluster serves. It has its own task, because an upload or a drill can outlast the
//! silence that triggers an automatic restore.

use std::sync::Arc;
use std::time::Duration;

use muster_core::backup::{HEARTBEAT_SILENCE, Roster, Standing};
use muster_core::decide::Fault;
use muster_core::founding::Certificate;
use muster_k3s::backup::store::{DescriptionCache, Store};
use muster_sys::edge::clock;
use muster_sys::edge::store::{StoreError, failed};
use tokio::sync::watch;

use crate::engine::tasks::{Output, Sensor};

/// New machines may act when the heartbeat stops.
const INTERVAL: Duration = Duration::from_secs(60);
const MIN_PAUSE: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A store that the cluster has left must not delay the heartbeat for long.
const FORMER_STORE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type Serving = Option<(Roster, Arc<Certificate>)>;

/// A store in which new machines may still look for the cluster.
#[derive(Clone)]
pub(super) struct FormerStore {
    pub(super) store: Arc<Store>,
    /// Whether this machine's files name it.
    pub(super) is_in_files: bool,
}

pub(super) struct HeartbeatWriter {
    pub(super) store: Option<Arc<Store>>,
    pub(super) former: Vec<FormerStore>,
    /// Whether new machines restore a silent cluster automatically.
    pub(super) restores: bool,
    pub(super) serving: watch::Receiver<Serving>,
    pub(super) started: Duration,
    pub(super) cache: DescriptionCache,
    /// The machine that has restored a copy, from which this server has taken the folder back.
    pub(super) copied_by: Option<String>,
}

enum Attempt {
    Ended(Option<Fault>),
    /// Another cluster has just written the heartbeat, and may have ended since.
    Undecided,
}

impl HeartbeatWriter {
    async fn write(&mut self, roster: &Roster, own: &Certificate) -> Result<Attempt, StoreError> {
        let Some(store) = &self.store else { return Ok(Attempt::Ended(None)) };
        let folder = store.read_folder(&own.cluster_id, &mut self.cache).await?;

        let (owner, is_copy) = match folder.find_standing(own, roster.recovery) {
            Standing::Owner => {
                store.write_heartbeat(&folder.complete_roster(roster, own)).await?;
                if let Some(restorer) = folder.find_presumed_copy(own) {
                    self.copied_by = Some(restorer.name.clone());
                }
                return Ok(Attempt::Ended(self.copied_by.clone().map(|by| Fault::RestoredMeanwhile { by })));
            }
            Standing::Guest { owner } => (owner, false),
            Standing::Copy { owner } => (owner, true),
        };

        let watched = clock::since_boot().saturating_sub(self.started);
        if !is_copy && folder.heartbeat.is_some_and(|last| (watched..HEARTBEAT_SILENCE).contains(&last.age)) {
            return Ok(Attempt::Undecided);
        }
        Ok(Attempt::Ended(Some(Fault::StoreShared { owner, is_copy, heartbeat: store.heartbeat_key() })))
    }

    /// Tells the former stores where the backups are now.
    async fn record_move(&mut self, own: &Certificate, recovery: u64) -> Option<Fault> {
        let to = self.store.as_ref().map_or("its own machines", |store| store.name()).to_owned();
        let mut fault = None;

        for FormerStore { store, is_in_files } in &self.former {
            let write = async {
                match store.read_folder(&own.cluster_id, &mut self.cache).await?.find_standing(own, recovery)
                {
                    Standing::Owner => store.write_heartbeat(&Roster::moved(own, &to)).await,
                    Standing::Guest { .. } | Standing::Copy { .. } => Ok(()),
                }
            };
            let result = tokio::time::timeout(FORMER_STORE_TIMEOUT, write).await;
            let failure = result.unwrap_or_else(|_| Err(failed("it does not answer"))).err();

            if *is_in_files {
                let failure = failure.as_ref().map(ToString::to_string);
                fault = Some(Fault::StoreMoved { from: store.name().to_owned(), to: to.clone(), failure });
            }
        }
        fault
    }
}

impl Sensor for HeartbeatWriter {
    type Reading = Vec<Fault>;

    async fn read(&mut self, output: &Output<Vec<Fault>>) -> Duration {
        let Some((roster, own)) = self.serving.borrow_and_update().clone() else { return RETRY_DELAY };
        // This comes first, because two endpoints may lead to the same folder.
        let moved = self.record_move(&own, roster.recovery).await;

        let (fault, is_retried) = match self.write(&roster, &own).await {
            Ok(Attempt::Ended(fault)) => (fault, false),
            Ok(Attempt::Undecided) => (None, true),
            Err(cause) if self.restores => (Some(Fault::HeartbeatFailed(cause.to_string())), true),
            // The check of the store and the uploads report the cause.
            Err(cause) => (None, !matches!(cause, StoreError::Denied(_))),
        };
        let faults: Vec<Fault> = fault.into_iter().chain(moved).collect();
        for why in faults.iter().filter(|fault| !output.peek(|last| last.contains(fault))).map(Fault::why) {
            tracing::warn!(rule = %why.rule, "{}", why.detail);
        }
        output.publish(faults);

        if is_retried {
            return RETRY_DELAY;
        }
        // A new server must be in the store before it votes.
        let _ = tokio::time::timeout(INTERVAL, self.serving.changed()).await;
        MIN_PAUSE
    }
}
