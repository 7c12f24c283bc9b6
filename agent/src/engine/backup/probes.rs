//! Searches the store for the backups of a lost cluster.

use std::sync::Arc;
use std::time::Duration;

use muster_core::backup::StoreContents;
use muster_core::types::Known;
use muster_k3s::backup::store::{DescriptionCache, Store};
use muster_sys::edge::store::StoreError;

use crate::engine::tasks::{Output, Sensor};

/// How often a machine without a cluster asks the store.
const SEARCH_INTERVAL: Duration = Duration::from_secs(20);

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
        output.publish(Some(match self.store.read_contents(None, &mut self.cache).await {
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
