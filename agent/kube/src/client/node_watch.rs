//! Keeps a cache of all Nodes up to date. The API must end each watch after `ROUND`. One that ends early, fails or
//! outlasts that closes the cache.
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
use kube::api::{WatchEvent, WatchParams};
use muster_sys::edge::task::{self, Task};
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use crate::NodeInfo;
use crate::objects::Object as _;

const ROUND_SECONDS: u32 = 10;
pub(super) const ROUND: Duration = Duration::from_secs(ROUND_SECONDS as u64);
const GRACE: Duration = Duration::from_secs(3);

pub(super) struct Cache {
    /// Sorted by name.
    pub(super) nodes: Arc<Vec<NodeInfo>>,
    /// It has all changes up to this `resourceVersion`.
    pub(super) version: u64,
}

pub(super) struct Running {
    /// The channel closes when the watch breaks.
    pub(super) cache: watch::Receiver<Cache>,
    _task: Task,
}

#[derive(Default)]
pub(super) struct NodeWatch {
    pub(super) running: Mutex<Option<Running>>,
    /// The `resourceVersion` of this process's last change of a Node.
    pub(super) written: AtomicU64,
}

pub(super) fn is_open(cache: &watch::Receiver<Cache>) -> bool {
    cache.has_changed().is_ok()
}

impl NodeWatch {
    /// Makes readers wait for this version, so that a sensor does not ask again for a step that was just taken.
    pub(super) fn expect_version(&self, version: &str) {
        self.written.fetch_max(version.parse().unwrap_or(0), Ordering::Relaxed);
    }

    /// Stops the watch that fills this cache, unless another reader has already replaced it.
    pub(super) fn discard(&self, cache: &watch::Receiver<Cache>) {
        if let Ok(mut running) = self.running.try_lock() {
            running.take_if(|running| running.cache.same_channel(cache));
        }
    }
}

pub(super) fn start(client: Client, listed: Cache) -> Running {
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
        timeout(ROUND + GRACE, follow_round(client, cache)).await.context("it hangs")??;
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
