//! The operators that lift a disruption budget only after other pods have left the cordoned Node. A dry run cannot
//! show that, so a reboot that only waited for its dry runs would wait forever.
//!
//! - Longhorn protects the instance manager on every Node. It gives way once all volumes are detached from the Node,
//!   unless the Node has the last healthy replica of a volume.
//! - CloudNativePG protects the primary. It switches over once the database's replicas are on other Nodes.

use std::collections::BTreeSet;

use muster_core::types::{brief, chain};

use super::{DrainedNode, EvictionMode, Pod};
use crate::prelude::*;

const LONGHORN_API: &str = "longhorn.io/v1beta2";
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
    pub(super) fn recognize(pod: &ObjectMeta) -> Option<Self> {
        if pod.label("longhorn.io/component") == Some("instance-manager") {
            return Some(Self::LonghornInstanceManager);
        }
        let database = pod.label("cnpg.io/cluster")?;
        let is_instance = pod.label("cnpg.io/podRole") == Some("instance");
        is_instance.then(|| Self::PostgresInstance(format!("{}/{database}", pod.namespace())))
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

struct HealthyReplica {
    volume: String,
    node: String,
}

fn to_healthy_replica(replica: DynamicObject) -> Option<HealthyReplica> {
    let field = |name: &str| replica.data["spec"][name].as_str().unwrap_or_default().to_owned();
    // `healthyAt` is empty until the replica has been built.
    let is_healthy = !field("healthyAt").is_empty() && field("failedAt").is_empty();
    is_healthy.then(|| HealthyReplica { volume: field("volumeName"), node: field("nodeID") })
}

impl KubeReader<'_> {
    pub(super) async fn find_last_longhorn_replica(
        &self,
        namespace: &str,
        node: &str,
    ) -> Result<Option<String>, KubeError> {
        let settings = Collection::custom(LONGHORN_API, "Setting", Some(namespace));
        let policy = self.get(&settings, "node-drain-policy").await?;
        if policy.data["value"].as_str().is_none_or(|value| LENIENT_DRAIN_POLICIES.contains(&value)) {
            return Ok(None);
        }
        let replicas = Collection::custom(LONGHORN_API, "Replica", Some(namespace));
        let healthy = self.list_reduced(&replicas, &ListParams::default(), to_healthy_replica).await?;
        Ok(find_volume_only_on(node, &healthy).map(str::to_owned))
    }
}

/// A volume whose healthy replicas are all on this Node.
fn find_volume_only_on<'a>(node: &str, healthy: &'a [HealthyReplica]) -> Option<&'a str> {
    let (here, elsewhere): (Vec<_>, Vec<_>) = healthy.iter().partition(|replica| replica.node == node);

    let safe_volumes = BTreeSet::from_iter(elsewhere.iter().map(|replica| replica.volume.as_str()));
    here.into_iter().map(|replica| replica.volume.as_str()).find(|volume| !safe_volumes.contains(volume))
}
