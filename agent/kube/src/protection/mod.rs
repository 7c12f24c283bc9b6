//! Reads Nodes without trusting forged orders. An order is a label or annotation that makes Muster act, such as a
//! request to reboot. It counts only while Muster's admission policy keeps k3s agents from writing one.
//!
//! Before it trusts an order, a reader sends a dry run that the policy must refuse. So a policy that is missing or
//! not enforced is never mistaken for one in force. The refusal also gives the policy's `Stage`: after it is
//! installed, it is `Pending` until Muster has removed the orders from the time without it, and then `InForce`.

pub mod confinement;
mod install;
pub mod policy;
mod worker_rights;

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use muster_core::types::labels::{DESTROYED, ORDER};
use muster_core::types::{Known, chain, try_yes};
use serde_json::json;

use self::policy::{PROBE, Stage};
use crate::error::parse_status;
use crate::orders::{LEAVE, REBOOT};
use crate::prelude::*;
use crate::{NodeInfo, refused};

const UNPROTECTED: &str = "orders on Nodes are ignored, because the admission policy muster-node-protection is \
     not in force. For the cause, run on a server: muster why";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The labels and annotations of a Node that make Muster act.
#[derive(Default)]
struct Orders {
    labels: Vec<&'static str>,
    annotations: Vec<&'static str>,
}

impl Orders {
    fn of(node: &NodeInfo) -> Self {
        let mut orders = Self::default();
        if node.labels.contains_key(ORDER) {
            orders.labels.push(ORDER);
        }
        // Once the Node has the out-of-service taint, the label is no order any more. It then only tells Muster to
        // remove that taint if the machine returns.
        if node.labels.contains_key(DESTROYED) && !node.is_out_of_service() {
            orders.labels.push(DESTROYED);
        }
        orders
            .annotations
            .extend([LEAVE, REBOOT].into_iter().filter(|key| node.annotations.contains_key(*key)));
        orders
    }

    fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.annotations.is_empty()
    }
}

fn ignore_orders(node: &mut NodeInfo) {
    let orders = Orders::of(node);
    node.has_ignored_orders = !orders.is_empty();
    node.labels.retain(|key, _| !orders.labels.contains(&key.as_str()));
    node.annotations.retain(|key, _| !orders.annotations.contains(&key.as_str()));
}

impl KubeReader<'_> {
    /// A Node by name, without the orders that an agent could have written. Absent only when the API reports
    /// that there is none.
    pub async fn node(&self, name: &str) -> Known<NodeInfo> {
        let mut node = try_yes!(self.node_as_written(name).await);
        if Orders::of(&node).is_empty() {
            return Known::Yes(node);
        }
        match self.probe_stage(name).await {
            // Read the Node again: the first reading may be from the `Pending` stage, and have a forged order.
            Ok(Some(Stage::InForce)) => self.node_as_written(name).await,
            Ok(_) => {
                ignore_orders(&mut node);
                Known::Yes(node)
            }
            Err(error) => Known::unknown(format!("node {name}"), chain(&error)),
        }
    }

    /// As [`Self::all_nodes_as_written`], without the orders that an agent could have written.
    pub async fn all_nodes(&self) -> Result<Vec<NodeInfo>, KubeError> {
        self.list_nodes(&ListParams::default()).await
    }

    /// As [`Self::all_nodes`], for those that match a label selector.
    pub async fn nodes(&self, selector: &str) -> Result<Vec<NodeInfo>, KubeError> {
        self.list_nodes(&ListParams::default().labels(selector)).await
    }

    /// As [`Self::all_nodes`], from the cache. While a Node has an order, the API is asked instead, because only a
    /// list that is newer than the check of the policy can be trusted.
    pub async fn watched_nodes(&self) -> Result<Arc<Vec<NodeInfo>>, KubeError> {
        let nodes = self.watched_nodes_as_written().await?;
        if nodes.iter().all(|node| Orders::of(node).is_empty()) {
            return Ok(nodes);
        }
        Ok(Arc::new(self.all_nodes().await?))
    }

    async fn list_nodes(&self, params: &ListParams) -> Result<Vec<NodeInfo>, KubeError> {
        let mut nodes = self.list(&NodeInfo::collection(), params).await?;
        let Some(node_with_order) = nodes.iter().find(|node| !Orders::of(node).is_empty()) else {
            return Ok(nodes);
        };

        if self.probe_stage(&node_with_order.name).await? == Some(Stage::InForce) {
            // Read again, because the first list may be from the `Pending` stage.
            return self.list(&NodeInfo::collection(), params).await;
        }
        nodes.iter_mut().for_each(ignore_orders);
        Ok(nodes)
    }

    /// Fails unless the policy is in force. `node` is any Node that this client may patch.
    pub async fn require_protection(&self, node: &str) -> anyhow::Result<()> {
        ensure!(self.probe_stage(node).await? == Some(Stage::InForce), UNPROTECTED);
        Ok(())
    }

    /// As [`Self::require_protection`], but gives the servers of a new or restored cluster time for the policy.
    pub async fn await_protection(&self, node: &str) -> anyhow::Result<()> {
        const ATTEMPTS: usize = 40;

        for _ in 1..ATTEMPTS {
            if self.probe_stage(node).await? == Some(Stage::InForce) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.require_protection(node).await
    }

    /// Whether the API server enforces the policy, at any stage.
    pub async fn is_policy_enforced(&self, node: &str) -> Result<bool, KubeError> {
        Ok(self.probe_stage(node).await?.is_some())
    }

    /// Sends a dry run, and reads the policy's stage from its refusal. `None` if the policy did not refuse it.
    async fn probe_stage(&self, node: &str) -> Result<Option<Stage>, KubeError> {
        let patch = json!({ "metadata": { "annotations": { PROBE: "true" } } });
        let answer = self.try_node_patch(node, &patch).await?;

        match answer.status {
            403 => {
                let message = parse_status(&answer.body).message;
                Ok(Stage::ALL.into_iter().find(|stage| message.ends_with(stage.message())))
            }
            401 | 409 | 429 | 500.. => Err(refused("the check of the admission policy", &answer)),
            _ => Ok(None),
        }
    }
}
