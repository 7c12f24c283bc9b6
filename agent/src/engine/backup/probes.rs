//! The two probes of the backup store.

use std::sync::Arc;
use std::time::Duration;

use muster_core::backup::{Standing, StoreContents};
use tokio::sync::watch;

use crate::backup::store::{DescriptionCache, Heartbeat, HeartbeatOf, Roster, Store, StoreError};
use crate::decide::Fault;
use crate::edge::clock;
use crate::engine::tasks::{Output, Sensor};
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
    pub(super) cache: DescriptionCache,
}

impl Sensor for Search {
    type Reading = Option<Known<Arc<StoreContents>>>;
    const MAX_AGE: Duration = Duration::from_secs(60);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(Some(match self.store.read_contents(self.restores, None, &mut self.cache).await {
            Ok(contents) => Known::Yes(contents.into()),
            Err(StoreError::Denied(cause)) => {
                tracing::info!(cause, "this machine may not look for backups in the store");
                StoreContents::denied(self.restores, cause)
            }
            Err(error) => Known::unknown("the store", error.to_string()),
        }));
        SEARCH_INTERVAL
    }
}

/// Records in the store that the cluster serves. It has its own task, because an upload or a drill can
/// outlast the silence that triggers an automatic restore.
pub(super) struct HeartbeatWriter {
    pub(super) store: Arc<Store>,
    pub(super) roster: watch::Receiver<Option<Roster>>,
    pub(super) started: Duration,
}

impl HeartbeatWriter {
    /// A cluster whose credentials may only write must not fall silent: it would be restored elsewhere.
    async fn read_last(&self, of: HeartbeatOf) -> Result<Option<Heartbeat>, StoreError> {
        match self.store.read_heartbeat(of).await {
            Err(StoreError::Denied(_)) => Ok(None),
            result => result,
        }
    }

    async fn write(&self, roster: &Roster) -> Result<Standing, StoreError> {
        let watched = clock::since_boot().saturating_sub(self.started);
        let first = self.read_last(HeartbeatOf::FirstCluster).await?;
        let second = self.read_last(HeartbeatOf::SecondCluster).await?;

        let standing = roster.find_standing(first.as_ref(), second.as_ref(), watched);
        match standing {
            Standing::First { .. } => self.store.write_heartbeat(HeartbeatOf::FirstCluster, roster).await?,
            Standing::Second { .. } => self.store.write_heartbeat(HeartbeatOf::SecondCluster, roster).await?,
            Standing::Undecided => {}
        }
        Ok(standing)
    }
}

impl Sensor for HeartbeatWriter {
    /// Why the last write failed, or that another cluster writes, too.
    type Reading = Option<Fault>;

    async fn read(&mut self, output: &Output<Option<Fault>>) -> Duration {
        let Some(roster) = self.roster.borrow_and_update().clone() else { return HEARTBEAT_RETRY_DELAY };
        let result = self.write(&roster).await;
        let is_written = matches!(result, Ok(Standing::First { .. } | Standing::Second { .. }));

        let fault = match result {
            Ok(Standing::First { second }) => {
                second.map(|other| Fault::StoreShared { other, is_first: true })
            }
            Ok(Standing::Second { first }) => Some(Fault::StoreShared { other: first, is_first: false }),
            Ok(Standing::Undecided) => None,
            Err(cause) => Some(Fault::HeartbeatFailed(cause.to_string())),
        };
        if let Some(why) = fault.as_ref().filter(|_| output.peek(|last| *last != fault)).map(Fault::why) {
            tracing::warn!(rule = %why.rule, "{}", why.detail);
        }
        output.publish(fault);

        if !is_written {
            return HEARTBEAT_RETRY_DELAY;
        }
        // A new server must be in the store before it votes.
        let _ = tokio::time::timeout(HEARTBEAT_INTERVAL, self.roster.changed()).await;
        HEARTBEAT_MIN_PAUSE
    }
}
