//! Reads the agents' Nodes, and writes the marks by which the servers know workers.

use std::sync::Arc;
use std::time::Duration;

use muster_core::identity::WorkerMark;
use muster_core::types::labels::WORKER;
use muster_core::types::{Known, chain};
use muster_daemon::engine::client::{Reader, Writer};
use muster_daemon::engine::tasks::{Output, Sensor};
use muster_kube::NodeInfo;
use muster_policies::token::workers::{AgentNode, AgentNodes, Marking};
use serde_json::json;

/// The list may be this old, because a server adds its own marks at once, and learns of removals separately.
const INTERVAL: Duration = Duration::from_secs(30);
/// The interval grows by this much for each Node, so that a long list is read less often.
const PAUSE_PER_NODE: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const NO_ADMIN: &str = "there is no admin certificate";

fn to_agent_node(node: &NodeInfo) -> Option<AgentNode> {
    (!node.is_server() && !node.is_being_deleted).then(|| AgentNode {
        addresses: node.addresses.iter().filter_map(|address| address.parse().ok()).collect(),
        mark: WorkerMark::find(&node.annotations),
    })
}

pub(super) struct NodeSensor(pub Reader);

impl NodeSensor {
    /// `None` without Muster's admission policy, because any agent might then have written a mark.
    async fn list_protected(&mut self) -> anyhow::Result<Option<AgentNodes>> {
        let api = self.0.kube().required(NO_ADMIN)?;
        if !api.is_policy_installed().await? {
            return Ok(None);
        }
        let nodes = api.watched_nodes_as_written().await?;
        Ok(Some(nodes.iter().filter_map(|node| Some((node.name.clone(), to_agent_node(node)?))).collect()))
    }
}

impl Sensor for NodeSensor {
    type Reading = Option<Arc<AgentNodes>>;

    /// Keeps the last list while the API is down, because the servers restart k3s while workers ask for the token.
    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        match self.list_protected().await {
            Ok(Some(nodes)) => {
                let count = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
                output.publish(Some(Arc::new(nodes)));
                return INTERVAL + PAUSE_PER_NODE * count;
            }
            Ok(None) => output.publish(None),
            Err(error) => tracing::debug!(error = %chain(&*error), "the agents' Nodes were not listed"),
        }
        RETRY_INTERVAL
    }
}

/// Writes the marks that still apply, and returns the Nodes that it has found, as they are now.
pub(super) async fn mark(writer: Writer, markings: Vec<Marking>) -> anyhow::Result<AgentNodes> {
    let api = writer.kube().required(NO_ADMIN)?;
    let mut found = AgentNodes::new();
    for marking in markings {
        let info = match api.node(&marking.name).await {
            Known::Yes(info) => info,
            Known::Absent => continue,
            // Other features report an API that is down.
            Known::Unknown(_) => break,
        };
        let Some(mut node) = to_agent_node(&info) else { continue };
        if marking.applies_to(&node) {
            let patch = json!({ "metadata": { "annotations": { WORKER: marking.mark.to_string() } } });
            api.merge_node(&info.name, patch, Some(&info.uid)).await?;
            node.mark = Some(marking.mark);
        }
        found.insert(info.name, node);
    }
    Ok(found)
}

#[cfg(test)]
mod stories;
