//! The two probes of the backup store.

use std::sync::Arc;
use std::time::Duration;

use crate::backup::store::{Store, StoreError};
use crate::decide::Fault;
use crate::engine::tasks::{Output, Sensor};
use crate::founding::NewestBackup;
use crate::types::Known;

/// How often a machine without a cluster asks the store.
const SEARCH_INTERVAL: Duration = Duration::from_secs(20);
/// How often a server writes its heartbeat to the store. New machines may act when the heartbeat stops.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const HEARTBEAT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Asks the store whether a cluster with this name and token existed.
pub(super) struct Search {
    pub(super) store: Arc<Store>,
    /// Whether new machines restore a silent cluster automatically.
    pub(super) restores: bool,
}

impl Search {
    async fn newest(&self) -> Result<Option<NewestBackup>, StoreError> {
        let Some(newest) = self.store.list().await?.pop() else { return Ok(None) };
        let about = self.store.about(&newest).await?;
        // Only an automatic restore needs the heartbeat.
        let silent_for =
            if self.restores { self.store.heartbeat_age(about.taken_unix).await? } else { Known::Absent };
        Ok(Some(NewestBackup { id: newest.id, era: about.era, silent_for }))
    }
}

impl Sensor for Search {
    type Reading = Option<Known<NewestBackup>>;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(Some(match self.newest().await {
            Ok(found) => found.map_or(Known::Absent, Known::Yes),
            // With write-only credentials, only the token's expiry prevents a new, empty cluster.
            Err(StoreError::Denied(cause)) => {
                tracing::info!(cause, "this machine may not look for backups in the store");
                Known::Absent
            }
            Err(error) => Known::unknown("the store", error.to_string()),
        }));
        SEARCH_INTERVAL
    }
}

/// Records in the store that the cluster serves. It has its own task, because an upload or a drill can
/// outlast the silence that triggers an automatic restore.
pub(super) struct Heartbeat(pub(super) Arc<Store>);

impl Sensor for Heartbeat {
    /// Why the last write failed.
    type Reading = Option<Fault>;

    async fn read(&mut self, output: &Output<Option<Fault>>) -> Duration {
        let Err(cause) = self.0.write_heartbeat().await else {
            output.publish(None);
            return HEARTBEAT_INTERVAL;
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
