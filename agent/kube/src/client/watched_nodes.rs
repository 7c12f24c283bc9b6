//! Reads the one cache of all Nodes. Sensors do that. A guard or a step does not: it asks the API for the Nodes.
//!
//! **A cache that may be behind yields an error, and never a list.** After a watch has broken, the next reader lists
//! the Nodes again. Each reader also has the API count them. That fails without a quorum, and shows at once that a
//! silent watch has missed a new or a deleted Node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kube::api::ListParams;
use tokio::sync::watch;
use tokio::time::timeout;

use super::KubeReader;
use super::connection::TIMEOUT;
use super::node_watch::{Cache, NodeWatch, is_open, start};
use crate::{KubeError, NodeInfo};

impl KubeReader<'_> {
    /// All Nodes from the cache, sorted by name. Their orders may be forged. Needs the admin certificate.
    pub async fn watched_nodes_as_written(&self) -> Result<Arc<Vec<NodeInfo>>, KubeError> {
        let connection = self.0.connect()?;
        let watch = &connection.nodes;
        // Another reader may hold the lock for a long list, and this one may have a Lease to renew.
        let mut running = timeout(TIMEOUT, watch.running.lock()).await.map_err(|_| KubeError::StaleWatch)?;

        if let Some(cache) = running.as_ref().map(|running| running.cache.clone()).filter(is_open) {
            drop(running);
            return self.confirm(watch, cache).await;
        }

        *running = None;
        watch.written.store(0, Ordering::Relaxed);
        let mut listed = self.read_pages(&NodeInfo::collection(), &ListParams::default(), Some).await?;
        listed.found.sort_by(|one, other| one.name.cmp(&other.name));
        let nodes = Arc::new(listed.found);
        if let Some(Ok(version)) = listed.version.map(|version| version.parse()) {
            *running = Some(start(connection.client.clone(), Cache { nodes: Arc::clone(&nodes), version }));
        }
        Ok(nodes)
    }

    /// Returns the cached Nodes once they agree with the API's own count.
    async fn confirm(
        &self,
        watch: &NodeWatch,
        mut cache: watch::Receiver<Cache>,
    ) -> Result<Arc<Vec<NodeInfo>>, KubeError> {
        let written = watch.written.load(Ordering::Relaxed);
        let version_before = cache.borrow().version;
        let counted = self.count_with_version(&NodeInfo::collection().read_as()).await?;
        let version_of_count: u64 = counted.version.and_then(|version| version.parse().ok()).unwrap_or(0);

        // The count says nothing about a cache that has moved beyond it.
        let is_current = |cache: &Cache| {
            cache.version >= written
                && (cache.nodes.len() == counted.found || cache.version >= version_of_count)
        };
        let caught_up = async { Some(Arc::clone(&cache.wait_for(is_current).await.ok()?.nodes)) };
        let nodes = timeout(TIMEOUT, caught_up).await.ok().flatten();

        let is_datastore_rewound = version_of_count < version_before;
        match nodes {
            Some(nodes) if is_open(&cache) && !is_datastore_rewound => Ok(nodes),
            _ => {
                watch.discard(&cache);
                Err(KubeError::StaleWatch)
            }
        }
    }
}
