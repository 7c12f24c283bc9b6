//! The operators that lift a disruption budget only after other pods have left the cordoned Node. A dry run cannot
//! show that, so a reboot that only waited for its dry runs would wait forever.
//!
//! - Longhorn protects the instance manager on every Node. It gives way once all volumes are detached from the Node,
//!   unless the Node has the last healthy replica of a volume.
//! - CloudNativePG protects the primary. It switches over once the database's replicas are on other Nodes.

use std::collections::BTreeSet;

use muster_core::types::{brief, chain};
use serde::Deserialize;

use super::{DrainedNode, EvictionMode, MAX_LIST_BYTES, Pod};
use crate::objects::{List, Namespaced};
use crate::{KubeError, KubeReader};

/// The values of Longhorn's `node-drain-policy` under which a last replica does not block a drain.
const LENIENT_DRAIN_POLICIES: [&str; 2] = ["always-allow", "allow-if-replica-is-stopped"];

/// A pod of one of these operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Operated {
    LonghornInstanceManager,
    /// The primary or a replica of this database, as `namespace/name`.
    PostgresInstance(String),
}

impl Operated {
    pub(super) fn recognize(pod: &Namespaced) -> Option<Self> {
        if pod.label("longhorn.io/component") == Some("instance-manager") {
            return Some(Self::LonghornInstanceManager);
        }
        let database = pod.label("cnpg.io/cluster")?;
        let is_instance = pod.label("cnpg.io/podRole") == Some("instance");
        is_instance.then(|| Self::PostgresInstance(format!("{}/{database}", pod.namespace)))
    }
}

/// Evicts a replica of each protected primary on the Node, unless another pod blocks the reboot anyway.
pub(super) async fn evict_awaited_replicas(node: &impl DrainedNode, pods: &[Pod]) {
    let mut awaited = Vec::new();
    for blocker in pods.iter().filter(|pod| pod.refusal.is_some()) {
        let is_its_replica =
            |pod: &&Pod| pod.operated == blocker.operated && pod.refusal.is_none() && !pod.terminating;
        match (&blocker.operated, pods.iter().find(is_its_replica)) {
            (Some(Operated::PostgresInstance(_)), Some(replica)) => awaited.push(replica),
            _ => return,
        }
    }

    for replica in awaited {
        if let Err(refusal) = node.evict(replica, EvictionMode::Real).await {
            tracing::debug!(pod = %replica.name, %refusal, "the replica was not evicted; tried again");
        }
    }
}

/// Why Longhorn would still protect its instance manager after the other pods have left.
pub(super) async fn predict_longhorn_refusal(node: &impl DrainedNode, manager: &Pod) -> Option<String> {
    match node.find_last_longhorn_replica(&manager.namespace).await {
        Ok(volume) => Some(format!(
            "this machine has the last healthy replica of the Longhorn volume {}",
            brief(&volume?)
        )),
        // Another version of Longhorn must not block reboots forever. The data is safe, because its budget decides.
        Err(error @ (KubeError::Status { status: 404, .. } | KubeError::Body { .. })) => {
            tracing::warn!(error = %chain(&error), "Longhorn's replicas were not read; the drain goes on");
            None
        }
        Err(error) => Some(chain(&error)),
    }
}

#[derive(Deserialize)]
struct Setting {
    value: String,
}

#[derive(Deserialize)]
struct Replica {
    spec: ReplicaSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ReplicaSpec {
    volume_name: String,
    #[serde(rename = "nodeID")]
    node: String,
    /// Empty until it has been built.
    healthy_at: String,
    failed_at: String,
}

impl KubeReader<'_> {
    pub(super) async fn find_last_longhorn_replica(
        &self,
        namespace: &str,
        node: &str,
    ) -> Result<Option<String>, KubeError> {
        let base = format!("/apis/longhorn.io/v1beta2/namespaces/{namespace}");
        let policy: Setting = self.read_object(&format!("{base}/settings/node-drain-policy")).await?;
        if LENIENT_DRAIN_POLICIES.contains(&policy.value.as_str()) {
            return Ok(None);
        }
        let replicas: List<Replica> =
            self.read(&format!("{base}/replicas"), MAX_LIST_BYTES, "the list of Longhorn's replicas").await?;
        Ok(find_volume_only_on(node, &replicas.items).map(str::to_owned))
    }
}

/// A volume whose healthy replicas are all on this Node.
fn find_volume_only_on<'a>(node: &str, replicas: &'a [Replica]) -> Option<&'a str> {
    let specs = replicas.iter().map(|replica| &replica.spec);
    let healthy = specs.filter(|spec| !spec.healthy_at.is_empty() && spec.failed_at.is_empty());
    let (here, elsewhere): (Vec<_>, Vec<_>) = healthy.partition(|spec| spec.node == node);

    let safe_volumes = BTreeSet::from_iter(elsewhere.iter().map(|spec| spec.volume_name.as_str()));
    here.into_iter().map(|spec| spec.volume_name.as_str()).find(|volume| !safe_volumes.contains(volume))
}
