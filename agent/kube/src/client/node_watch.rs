//! The one cache of all Nodes, which a watch keeps up to date. Sensors read it. A guard or a step does not: it asks the
//! API for the Nodes.
//!
//! **A cache that may be behind yields an error, and never a list.**
//!
//! - The API must end each watch after `ROUND`. One that ends early, fails or outlasts that is dropped with its cache,
//!   and the next reader lists the Nodes again.
//! - Each reader also has the API count the Nodes. That fails without a quorum, and shows at once that a silent watch
//!   has missed a new or a deleted Node.
//!
//! `kube`'s own watcher is not used, because it reconnects silently, so its reader cannot tell a quiet cluster from a
//! watch that hangs.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::StreamExt as _;
use kube::Client;
use kube::api::{ListParams, WatchEvent, WatchParams};
use muster_sys::edge::task::{self, Task};
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use super::KubeReader;
use super::connection::TIMEOUT;
use crate::objects::Object as _;
use crate::{KubeError, NodeInfo};

const ROUND_SECONDS: u32 = 10;
pub(super) const ROUND: Duration = Duration::from_secs(ROUND_SECONDS as u64);

struct Cache {
    /// Sorted by name.
    nodes: Arc<Vec<NodeInfo>>,
    /// It has all changes up to this `resourceVersion`.
    version: u64,
}

struct Running {
    /// The channel closes when the watch breaks.
    cache: watch::Receiver<Cache>,
    _task: Task,
}

#[derive(Default)]
pub(super) struct NodeWatch {
    running: Mutex<Option<Running>>,
    /// The `resourceVersion` of this process's last change of a Node.
    written: AtomicU64,
}

fn is_open(cache: &watch::Receiver<Cache>) -> bool {
    cache.has_changed().is_ok()
}

impl NodeWatch {
    /// Makes readers wait for this version, so that a sensor does not ask again for a step that was just taken.
    pub(super) fn expect_version(&self, version: &str) {
        self.written.fetch_max(version.parse().unwrap_or(0), Ordering::Relaxed);
    }

    /// Stops the watch that fills this cache, unless another reader has already replaced it.
    fn discard(&self, cache: &watch::Receiver<Cache>) {
        if let Ok(mut running) = self.running.try_lock() {
            running.take_if(|running| running.cache.same_channel(cache));
        }
    }
}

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

fn start(client: Client, listed: Cache) -> Running {
    let (sender, cache) = watch::channel(listed);
    let task = task::spawn(async move {
        let Err(error) = follow(&client, &sender).await;
        tracing::debug!("the watch of the Nodes has ended: {error:#}");
    });
    Running { cache, _task: Task(task) }
}

async fn follow(client: &Client, cache: &watch::Sender<Cache>) -> anyhow::Result<Infallible> {
    loop {
        let began = Instant::now();
        timeout(ROUND + TIMEOUT, follow_round(client, cache)).await.context("it hangs")??;
        ensure!(began.elapsed() + Duration::from_secs(1) >= ROUND, "the API has closed it");
    }
}

async fn follow_round(client: &Client, cache: &watch::Sender<Cache>) -> anyhow::Result<()> {
    let since = cache.borrow().version.to_string();
    let request =
        NodeInfo::collection().requests.watch(&WatchParams::default().timeout(ROUND_SECONDS), &since)?;
    let mut events = pin!(client.request_events::<Value>(request).await?);

    while let Some(event) = events.next().await {
        match event? {
            WatchEvent::Added(node) | WatchEvent::Modified(node) => {
                let (node, version) = parse_node(&node)?;
                cache.send_modify(|cache| cache.store(node, version));
            }
            WatchEvent::Deleted(node) => {
                let (node, version) = parse_node(&node)?;
                cache.send_modify(|cache| cache.remove(&node.name, version));
            }
            WatchEvent::Bookmark(bookmark) => {
                let version: u64 = bookmark.metadata.resource_version.parse()?;
                cache.send_modify(|cache| cache.version = version);
            }
            WatchEvent::Error(status) => bail!("the API answered {}: {}", status.code, status.message),
        }
    }
    Ok(())
}

fn parse_node(node: &Value) -> anyhow::Result<(NodeInfo, u64)> {
    let node = NodeInfo::parse(&serde_json::to_vec(node)?)?;
    let version = node.resource_version.parse()?;
    Ok((node, version))
}

impl Cache {
    fn store(&mut self, node: NodeInfo, version: u64) {
        let nodes = Arc::make_mut(&mut self.nodes);
        match nodes.binary_search_by(|other| other.name.cmp(&node.name)) {
            Ok(place) => nodes[place] = node,
            Err(place) => nodes.insert(place, node),
        }
        self.version = version;
    }

    fn remove(&mut self, name: &str, version: u64) {
        Arc::make_mut(&mut self.nodes).retain(|node| node.name != name);
        self.version = version;
    }
}
