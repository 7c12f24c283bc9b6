//! Chooses the effect of a taint for a Node that already has pods.
//!
//! **A taint that Muster adds evicts no pod, and leaves none without a Node to run on.** Each taint gets the
//! strongest effect that allows this.

use std::collections::BTreeMap;

use anyhow::anyhow;
use muster_core::types::{chain, labels};

use crate::NodeInfo;
use crate::local_volumes::by_node::VolumesByNode;
use crate::objects::pod::{Pod, on_node};
use crate::objects::scheduling::Scheduling;
use crate::objects::taint::{PREFER_NO_SCHEDULE, Taint};
use crate::prelude::*;

const NO_SCHEDULE: &str = "NoSchedule";
const EFFECTS: [&str; 3] = [PREFER_NO_SCHEDULE, NO_SCHEDULE, "NoExecute"];
/// The `nodeName` of a pod that is not scheduled yet.
const NO_NODE: &str = "";

/// What a pass over many Nodes knows of the whole cluster. Each list is read once per pass, and not for each Node.
#[derive(Default)]
pub struct Surroundings {
    pub(crate) destinations: Destinations,
    /// Read when the first Node needs a taint. A failure is kept, too, so that no further Node repeats the requests.
    demands: Option<Result<Demands, String>>,
}

/// What may need a Node without running there.
struct Demands {
    volumes: VolumesByNode,
    /// Where the unscheduled pods may run. Many pods are alike, so each kind is kept once.
    unscheduled: Vec<Scheduling>,
}

impl Surroundings {
    /// Begins a pass over all Nodes.
    pub fn of(nodes: &[NodeInfo]) -> Self {
        Self { destinations: Destinations::of(nodes), demands: None }
    }
}

/// The Nodes to which pods can move: those that are Ready and not cordoned.
#[derive(Default)]
pub(crate) struct Destinations {
    by_name: BTreeMap<String, Destination>,
    /// The Nodes that have accepted a pod. Most pods are alike, so trying these first avoids a search for each.
    proven: Vec<String>,
}

pub(crate) struct Destination {
    pub(crate) labels: Labels,
    pub(crate) taints: Vec<Taint>,
}

impl Destinations {
    fn of(nodes: &[NodeInfo]) -> Self {
        let mut destinations = Self::default();
        for node in nodes.iter().filter(|node| node.is_available()) {
            let destination = Destination { labels: node.labels.clone(), taints: node.taints.clone() };
            destinations.by_name.insert(node.name.clone(), destination);
        }
        destinations
    }

    /// Notes a change of a Node. Otherwise a pass could taint every Node, each because the others accept its pods.
    pub(crate) fn replace(&mut self, name: &str, changed: Destination) {
        if let Some(destination) = self.by_name.get_mut(name) {
            *destination = changed;
        }
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.by_name.remove(name);
    }

    /// Whether any Node but the one named `own` would accept the pod.
    fn has_other_node(&mut self, scheduling: &Scheduling, own: &str) -> bool {
        let accepts = |(name, node): &(&String, &Destination)| {
            name.as_str() != own && scheduling.fits(&node.labels, &node.taints)
        };
        if self.proven.iter().filter_map(|name| self.by_name.get_key_value(name)).any(|node| accepts(&node)) {
            return true;
        }

        // A pass changes the Nodes in the order of their names, so the last one stays usable for longest.
        let Some((name, _)) = self.by_name.iter().rfind(accepts) else { return false };
        self.proven.push(name.clone());
        true
    }
}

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
    async fn read_demands(&self) -> Result<Demands, KubeError> {
        let volumes = self.read_volumes_by_node().await?;
        let mut unscheduled = Vec::new();
        let add_if_new = |pod: Pod| {
            let scheduling = pod.scheduling();
            if pod.node_name().is_none() && !pod.belongs_to_node() && !unscheduled.contains(&scheduling) {
                unscheduled.push(scheduling);
            }
            None::<()>
        };
        self.list_reduced(&Collection::all(), &on_node(NO_NODE), add_if_new).await?;
        Ok(Demands { volumes, unscheduled })
    }

    /// The Node's own pods are read anew, because a pod that has arrived during the pass must not be evicted.
    pub(crate) async fn read_tenants(
        &self,
        node: &NodeInfo,
        surroundings: &mut Surroundings,
    ) -> anyhow::Result<Tenants> {
        let demands = match surroundings.demands.take() {
            Some(demands) => demands,
            None => self.read_demands().await.map_err(|error| chain(&error)),
        };
        let demands = surroundings.demands.insert(demands).as_ref().map_err(|cause| anyhow!("{cause}"))?;
        let pods = self.list_pods_on(&node.name).await?;

        let destinations = &mut surroundings.destinations;
        let mut tenants = Tenants::of(node, pods, &demands.volumes.list_claims(node), destinations);
        tenants.add_waiting(node, &demands.unscheduled, destinations);
        Ok(tenants)
    }
}

impl Tenants {
    pub(crate) fn of(
        node: &NodeInfo,
        pods: Vec<Pod>,
        local_claims: &[String],
        destinations: &mut Destinations,
    ) -> Self {
        let mut tenants = Vec::new();
        let mut unused_claims = local_claims.to_vec();
        for pod in pods.into_iter().filter(|pod| !pod.has_ended() && !pod.belongs_to_node()) {
            let namespace = pod.metadata.namespace();
            let claims: Vec<String> = pod.list_claims().map(|name| format!("{namespace}/{name}")).collect();
            unused_claims.retain(|claim| !claims.contains(claim));

            let has_local_volume = claims.iter().any(|claim| local_claims.contains(claim));
            let scheduling = pod.scheduling();
            let is_pinned = has_local_volume || !destinations.has_other_node(&scheduling, &node.name);
            tenants.push(Tenant { scheduling, is_pinned });
        }
        // An unused local volume stands for a future pod that has no tolerations.
        if !unused_claims.is_empty() {
            tenants.push(Tenant { scheduling: Scheduling::default(), is_pinned: true });
        }
        Self { all: tenants, may_have_absent_pods: false }
    }

    /// For a Node whose pods were not read. Its weakened taints stay as they are.
    pub(crate) fn unread() -> Self {
        Self { all: Vec::new(), may_have_absent_pods: true }
    }

    /// Adds the unscheduled pods that only `node` would accept. Such pods wait after a drain or a reboot.
    /// Also sets `may_have_absent_pods`.
    fn add_waiting(&mut self, node: &NodeInfo, unscheduled: &[Scheduling], destinations: &mut Destinations) {
        self.may_have_absent_pods = !destinations.by_name.contains_key(&node.name);
        // Kubernetes's own taints, such as a cordon's, are temporary, so they are ignored. A new Node still has
        // Muster's startup taint, which does count, so no waiting pod becomes its tenant.
        let lasting_taints =
            Vec::from_iter(node.taints.iter().filter(|taint| !labels::is_system_taint(&taint.key)));

        for scheduling in unscheduled {
            if scheduling.fits(&node.labels, lasting_taints.iter().copied())
                && !destinations.has_other_node(scheduling, &node.name)
            {
                self.all.push(Tenant { scheduling: scheduling.clone(), is_pinned: true });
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
pub fn parse(text: &str) -> Option<Taint> {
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
