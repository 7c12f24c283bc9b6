//! Chooses the effect of a taint for a Node that already has pods.
//!
//! **A taint that Muster adds evicts no pod, and leaves none without a Node to run on.** Each taint gets the
//! strongest effect that allows this.

use muster_core::types::labels;

use super::objects::List;
use super::objects::node::{Node, Taint};
use super::objects::pod::Pod;
use super::objects::scheduling::{PREFER_NO_SCHEDULE, Scheduling};
use super::{KubeReader, NodeInfo};

const NO_SCHEDULE: &str = "NoSchedule";
const EFFECTS: [&str; 3] = [PREFER_NO_SCHEDULE, NO_SCHEDULE, "NoExecute"];
/// Only the first 200 Nodes are read. A pod that none of them would accept counts as pinned to its own Node.
const FIRST_NODES: &str = "/api/v1/nodes?limit=200";
const LIST_BYTES: usize = 16 * 1024 * 1024;
/// The `nodeName` of a pod that is not scheduled yet.
const NO_NODE: &str = "";

/// The pods that a new taint on a Node could harm.
#[derive(Default)]
pub(crate) struct Tenants {
    all: Vec<Tenant>,
    /// Whether the Node is cordoned or not Ready, so that pods that are missing from it may return.
    pub(crate) may_have_absent_pods: bool,
}

/// An application's pod on the Node, or the future pod of a local volume that is not in use.
struct Tenant {
    scheduling: Scheduling,
    /// Whether a replacement of the pod could start on no other Node.
    is_pinned: bool,
}

impl KubeReader<'_> {
    pub(crate) async fn read_tenants(&self, node: &NodeInfo) -> anyhow::Result<Tenants> {
        let pods = self.list_pods_on(&node.name).await?;
        let claims = self.local_volumes(node).await.into_result()?.unwrap_or_default();
        let mut others: List<Node> = self.read(FIRST_NODES, LIST_BYTES, "the list of nodes").await?;
        others.items.retain(|other| other.metadata.name != node.name);

        let mut tenants = Tenants::of(pods, &claims, &others.items);
        let this_node: Node = self.read_object(&format!("/api/v1/nodes/{}", node.name)).await?;
        let unscheduled_pods = self.list_pods_on(NO_NODE).await?;
        tenants.add_waiting(unscheduled_pods, &this_node, &others.items);
        Ok(tenants)
    }
}

impl Tenants {
    pub(crate) fn of(pods: Vec<Pod>, local_claims: &[String], other_nodes: &[Node]) -> Self {
        let mut tenants = Vec::new();
        let mut unused_claims = local_claims.to_vec();
        for pod in pods.into_iter().filter(|pod| !pod.has_ended() && !pod.belongs_to_node()) {
            let namespace = &pod.metadata.namespace;
            let claims: Vec<String> = pod.list_claims().map(|name| format!("{namespace}/{name}")).collect();
            unused_claims.retain(|claim| !claims.contains(claim));

            let has_local_volume = claims.iter().any(|claim| local_claims.contains(claim));
            let has_other_node = other_nodes.iter().any(|node| pod.spec.scheduling.allows(node));
            tenants.push(Tenant {
                scheduling: pod.spec.scheduling,
                is_pinned: has_local_volume || !has_other_node,
            });
        }
        // An unused local volume stands for a future pod that has no tolerations.
        if !unused_claims.is_empty() {
            tenants.push(Tenant { scheduling: Scheduling::default(), is_pinned: true });
        }
        Self { all: tenants, may_have_absent_pods: false }
    }

    /// Adds the unscheduled pods that only `node` would accept. Such pods wait after a drain or a reboot.
    /// Also sets `may_have_absent_pods`.
    fn add_waiting(&mut self, pods: Vec<Pod>, node: &Node, other_nodes: &[Node]) {
        self.may_have_absent_pods = !node.is_available();
        for pod in pods.into_iter().filter(|pod| pod.spec.node_name.is_none() && !pod.belongs_to_node()) {
            let scheduling = pod.spec.scheduling;
            // Kubernetes's own taints, such as a cordon's, are temporary, so they are ignored. A new Node still has
            // Muster's startup taint, which does count, so no waiting pod becomes its tenant.
            let allows_pod =
                |taint: &Taint| labels::is_system_taint(&taint.key) || scheduling.tolerates(taint);
            let fits = scheduling.selects(node) && node.spec.taints.iter().all(allows_pod);
            if fits && !other_nodes.iter().any(|other| scheduling.allows(other)) {
                self.all.push(Tenant { scheduling, is_pinned: true });
            }
        }
    }

    /// The taint itself if all tenants tolerate it, or else the taint with the strongest effect that harms none.
    pub(crate) fn weaken(&self, taint: &Taint) -> Taint {
        let with_effect = |effect| Taint::new(&taint.key, taint.value.as_deref(), effect);
        if self.all.iter().all(|tenant| tenant.scheduling.tolerates(taint)) {
            return taint.clone();
        }

        let no_schedule = with_effect(NO_SCHEDULE);
        let is_stranded = |tenant: &Tenant| tenant.is_pinned && !tenant.scheduling.tolerates(&no_schedule);
        if self.all.iter().any(is_stranded) { with_effect(PREFER_NO_SCHEDULE) } else { no_schedule }
    }
}

/// Parses `key=value:Effect` or `key:Effect`. `None` if the API would refuse the taint, or if it is Muster's own.
pub(crate) fn parse(text: &str) -> Option<Taint> {
    let (name, effect) = text.trim().rsplit_once(':')?;
    let (key, value) = name.split_once('=').unwrap_or((name, ""));
    // A taint's key and value follow the rules for labels.
    if !EFFECTS.contains(&effect) || labels::parse(&format!("{key}={value}")).is_err() {
        return None;
    }
    Some(Taint::new(key, Some(value).filter(|value| !value.is_empty()), effect))
}

#[cfg(test)]
mod tests;
