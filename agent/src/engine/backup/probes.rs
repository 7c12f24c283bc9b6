//! The two probes of the backup store.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::backup::store::{Heartbeat, Roster, Store, StoreError};
use crate::decide::Fault;
use crate::engine::tasks::{Output, Sensor};
use crate::founding::NewestBackup;
use crate::types::Known;

/// How often a machine without a cluster asks the store.
const SEARCH_INTERVAL: Duration = Duration::from_secs(20);
/// How often a server writes its heartbeat to the store. New machines may act when the heartbeat stops.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const HEARTBEAT_MIN_PAUSE: Duration = Duration::from_millis(200);
const HEARTBEAT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Asks the store whether a cluster with this name and token existed.
pub(super) struct Search {
    pub(super) store: Arc<Store>,
    /// Whether new machines restore a silent cluster automatically.
    pub(super) restores: bool,
}

#[derive(Clone, PartialEq)]
pub(in crate::engine) struct StoreReading {
    pub(in crate::engine) newest: Known<NewestBackup>,
    pub(in crate::engine) heartbeat: Option<Heartbeat>,
}

impl StoreReading {
    pub(super) const EMPTY: Self = Self { newest: Known::Absent, heartbeat: None };

    pub(super) fn unknown(cause: String) -> Self {
        Self { newest: Known::unknown("the store", cause), heartbeat: None }
    }
}

impl Search {
    async fn read_store(&self) -> Result<StoreReading, StoreError> {
        // The heartbeat comes first: once it is old, the list has the last server's final backup.
        let heartbeat = if self.restores { self.store.read_heartbeat().await? } else { None };
        let Some(newest) = self.store.list().await?.pop() else {
            return Ok(StoreReading { newest: Known::Absent, heartbeat });
        };

        let about = self.store.about(&newest).await?;
        let silent_for = match &heartbeat {
            Some(heartbeat) => heartbeat.silence(about.taken_unix),
            None if self.restores => {
                Known::unknown("the mark", "its servers have never written their mark to the store")
            }
            None => Known::Absent,
        };
        Ok(StoreReading {
            newest: Known::Yes(NewestBackup { id: newest.id, era: about.era, silent_for }),
            heartbeat,
        })
    }
}

impl Sensor for Search {
    type Reading = Option<StoreReading>;
    const MAX_AGE: Duration = Duration::from_secs(60);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(Some(match self.read_store().await {
            Ok(found) => found,
            // With write-only credentials, only the token's expiry prevents a new, empty cluster.
            Err(StoreError::Denied(cause)) => {
                tracing::info!(cause, "this machine may not look for backups in the store");
                StoreReading::EMPTY
            }
            Err(error) => StoreReading::unknown(error.to_string()),
        }));
        SEARCH_INTERVAL
    }
}

/// Records in the store that the cluster serves. It has its own task, because an upload or a drill can
/// outlast the silence that triggers an automatic restore.
pub(super) struct HeartbeatWriter {
    pub(super) store: Arc<Store>,
    pub(super) roster: watch::Receiver<Option<Roster>>,
}

impl Sensor for HeartbeatWriter {
    /// Why the last write failed.
    type Reading = Option<Fault>;

    async fn read(&mut self, output: &Output<Option<Fault>>) -> Duration {
        let roster = self.roster.borrow_and_update().clone();
        let Err(cause) = self.store.write_heartbeat(roster.as_ref()).await else {
            output.publish(None);
            // A new server must be in the store before it votes.
            let _ = tokio::time::timeout(HEARTBEAT_INTERVAL, self.roster.changed()).await;
            return HEARTBEAT_MIN_PAUSE;
        };
        let fault = Fault::HeartbeatFailed(cause.to_string());
        if output.peek(|last| last.as_ref() != Some(&fault)) {
            let why = fault.why();
            tracing::warn!(rule = %why.rule, "{}", why.detail);
        }
        output.publish(Some(fault));
        HEARTBEAT_RETRY_DELAY
    }
}
