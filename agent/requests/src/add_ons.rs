//! Makes k3s's add-ons CoreDNS and Traefik highly available, with a second pod and a disruption budget each. This
//! module reads their objects, and performs the steps that `muster_policies::add_ons` decides on.
//!
//! k3s applies its manifests again at every start, as a three-way patch. So Muster can patch the fields that the
//! manifest of CoreDNS leaves out, such as `replicas`. Helm would reset a patch of Traefik's Deployment, so Muster
//! configures Traefik through Helm values instead.

pub mod confinement;
mod pings;
pub mod placement;
mod traefik;

use muster_core::k3s::step::Release;
use muster_core::types::labels::FAST_FAILOVER;
use muster_core::types::url_encoded;
use muster_policies::add_ons::{
    AddOn, AddOnPod, AddOnSeen, AddOnStep, Author, ClusterSeen, MARK, NEW_CLUSTER_AGE, REPLICAS,
};
use muster_sys::edge::clock;
use muster_sys::edge::http::WriteMode;
use serde_json::{Value, json};

pub use self::traefik::OLD_TRAEFIK_VALUES;
use self::traefik::TraefikValues;
use super::objects::deployment::{Autoscaler, Budget, Deployment, Template};
use super::objects::node::Node;
use super::objects::pod::Pod;
use super::objects::{List, Managed, Object};
use super::{KubeApi, KubeError, KubeReader};

/// The annotation with which k3s names the manifest of an object.
const MANIFEST_ANNOTATION: &str = "objectset.rio.cattle.io/owner-name";
pub(crate) const KUBE_SYSTEM_PATH: &str = "/api/v1/namespaces/kube-system";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/kube-system/deployments";
const BUDGETS: &str = "/apis/policy/v1/namespaces/kube-system/poddisruptionbudgets";
const AUTOSCALERS: &str = "/apis/autoscaling/v1/namespaces/kube-system/horizontalpodautoscalers";
/// Only the first Nodes are read, because a cluster with more certainly has room for two pods.
const FIRST_NODES: &str = "/api/v1/nodes?limit=20";
const MOST_BYTES: usize = 4 << 20;
/// CoreDNS would stop at once, so a `preStop` sleep gives every kube-proxy time to remove its endpoint.
const COREDNS_STOP_DELAY_SECONDS: u64 = 5;

/// The labels that select a Deployment's pods, as the value of `labelSelector` in a URL.
fn encode_selector(deployment: &Deployment) -> String {
    let labels = deployment.spec.selector.iter().flat_map(|selector| &selector.match_labels);
    let pairs = labels.map(|(key, value)| format!("{key}={value}"));
    url_encoded(&pairs.collect::<Vec<_>>().join(","))
}

fn is_from_k3s(metadata: &Managed, add_on: AddOn) -> bool {
    metadata.annotation(MANIFEST_ANNOTATION) == Some(add_on.name())
}

/// Whether the cluster is new, by the age of its `kube-system` namespace. UTC timestamps compare correctly as
/// text.
pub(crate) fn is_young(namespace: &Object) -> bool {
    let cutoff = clock::utc(clock::wall_seconds().saturating_sub_unsigned(NEW_CLUSTER_AGE.as_secs()));
    namespace.metadata.creation_timestamp.as_ref().is_some_and(|at| *at >= cutoff)
}

fn budget_name(add_on: AddOn) -> String {
    format!("muster-{}", add_on.name())
}

fn selects_pods(budget: &Budget, template: &Template) -> bool {
    budget.spec.selector.as_ref().is_some_and(|selector| selector.selects(&template.metadata.labels))
}

fn read_pod(pod: &Pod) -> Option<AddOnPod> {
    if pod.has_ended() || pod.metadata.is_deleted() {
        return None;
    }

    let scheduled = pod.status.conditions.find("PodScheduled");
    Some(AddOnPod {
        name: pod.metadata.name.clone(),
        node: pod.spec.node_name.clone(),
        is_ready: pod.status.conditions.is_ready(),
        is_unschedulable: scheduled
            .is_some_and(|condition| condition.reason.as_deref() == Some("Unschedulable")),
    })
}

/// Whether a Node supports a `preStop` hook that sleeps, which Kubernetes refuses before 1.30.
fn supports_sleep_hook(node: &Node) -> bool {
    let release = node.status.node_info.kubelet_version.as_deref().and_then(Release::parse);
    // A Node whose release is unknown counts as recent.
    release.is_none() || release >= Release::parse("v1.30.0+k3s1")
}

fn build_stop_delay() -> Value {
    json!({ "preStop": { "sleep": { "seconds": COREDNS_STOP_DELAY_SECONDS } } })
}

/// Whether Muster, and not a user, has set the `preStop` sleep. Muster 0.5.0 appears as the field manager
/// `unknown`.
fn has_musters_stop_delay(deployment: &Deployment) -> bool {
    let has_stop_delay =
        deployment.first_container().is_some_and(|container| container.lifecycle == Some(build_stop_delay()));
    let writers = deployment.metadata.managed_fields.iter();
    let mut lifecycle_writers = writers.filter(|writer| writer.fields.to_string().contains("f:lifecycle"));

    has_stop_delay
        && lifecycle_writers.all(|writer| matches!(writer.manager.as_deref(), Some("muster" | "unknown")))
}

/// Whether a rollout is worth waiting for: it is unfinished, has an available pod, and has not been given up.
fn is_rolling_out(deployment: &Deployment) -> bool {
    let status = &deployment.status;
    let has_failed =
        status.conditions.find("Progressing").is_some_and(|condition| condition.status == "False");
    let is_unfinished = status.observed_generation != deployment.metadata.generation
        || status.updated_replicas < status.replicas
        || status.updated_replicas > status.available_replicas;

    is_unfinished && status.available_replicas > 0 && !has_failed
}

/// Scales CoreDNS up, marks it as scaled by Muster, and adds the `preStop` sleep if the Nodes support it. The patch
/// fails if the Deployment has changed since it was read.
fn build_coredns_patch(deployment: &Deployment, supports_sleep_hook: bool) -> Value {
    let version = &deployment.metadata.resource_version;
    let mut patch = json!({
        "metadata": { "resourceVersion": version, "annotations": { MARK: "true" } },
        "spec": { "replicas": REPLICAS },
    });

    if let Some(container) = deployment.first_container().filter(|container| container.lifecycle.is_none()) {
        let lifecycle = if supports_sleep_hook { build_stop_delay() } else { Value::Null };
        patch["spec"]["template"]["spec"]["containers"] =
            json!([{ "name": container.name, "lifecycle": lifecycle }]);
    }
    patch
}

/// A PodDisruptionBudget that the Deployment owns, so that Kubernetes deletes both together.
fn build_budget(add_on: AddOn, deployment: &Deployment) -> Value {
    let owner = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "name": add_on.name(), "uid": deployment.metadata.uid,
    });

    json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": { "name": budget_name(add_on), "ownerReferences": [owner] },
        "spec": {
            "maxUnavailable": 1,
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
            "selector": deployment.spec.selector,
        },
    })
}

/// One reading of the add-ons. The steps apply to the objects as they were then.
#[derive(Default)]
pub struct AddOnObjects {
    pub seen: ClusterSeen,
    coredns: Option<Deployment>,
    traefik: Option<Deployment>,
    traefik_values: Option<TraefikValues>,
    budgets: Vec<Budget>,
    supports_sleep_hook: bool,
}

impl AddOnObjects {
    fn list_deployed_by_k3s(&self) -> Vec<AddOn> {
        let mut deployed = Vec::new();
        if self.coredns.as_ref().is_some_and(|coredns| is_from_k3s(&coredns.metadata, AddOn::CoreDns)) {
            deployed.push(AddOn::CoreDns);
        }
        if self.traefik.is_some() && self.traefik_values.as_ref().is_some_and(TraefikValues::is_from_k3s) {
            deployed.push(AddOn::Traefik);
        }
        deployed
    }

    /// Records in `seen` which of Muster's values and budgets are left over from an add-on that is not `deployed`.
    fn record_strays(&mut self, deployed: &[AddOn]) {
        if let Some(values) = &self.traefik_values {
            self.seen.has_stray_values = values.are_stray(deployed.contains(&AddOn::Traefik));
        }
        for add_on in [AddOn::CoreDns, AddOn::Traefik] {
            if !deployed.contains(&add_on) && self.find_budget(add_on).is_some() {
                self.seen.stray_budgets.push(add_on);
            }
        }
    }

    fn deployment_of(&self, add_on: AddOn) -> Result<&Deployment, KubeError> {
        let deployment = match add_on {
            AddOn::CoreDns => &self.coredns,
            AddOn::Traefik => &self.traefik,
        };
        deployment.as_ref().ok_or_else(|| not_deployed(add_on))
    }

    fn traefik_values(&self) -> Result<&TraefikValues, KubeError> {
        self.traefik_values.as_ref().ok_or_else(|| not_deployed(AddOn::Traefik))
    }

    fn find_budget(&self, add_on: AddOn) -> Option<&Budget> {
        self.budgets.iter().find(|budget| budget.metadata.name == budget_name(add_on))
    }

    fn describe(
        &self,
        add_on: AddOn,
        pods: &[Pod],
        nodes: &List<Node>,
        autoscalers: &[Autoscaler],
    ) -> Result<AddOnSeen, KubeError> {
        let deployment = self.deployment_of(add_on)?;
        let template = &deployment.spec.template;
        let author = match add_on {
            AddOn::CoreDns if deployment.metadata.annotation(MARK).is_none() => Author::K3s,
            AddOn::CoreDns => Author::Muster,
            AddOn::Traefik => self.traefik_values()?.find_author(),
        };
        let mut users_budgets =
            self.budgets.iter().filter(|other| other.metadata.name != budget_name(add_on));
        // The admission policy confines the pods, so their template does not show it.
        let confined_pod = pods.iter().find(|pod| confinement::is_confined(pod));
        let scheduling = confined_pod.map_or(&template.spec.scheduling, |pod| &pod.spec.scheduling);
        let eligible_nodes = nodes.items.iter().filter(|node| scheduling.allows(node));

        Ok(AddOnSeen {
            add_on,
            author,
            replicas: deployment.spec.replicas.unwrap_or(1),
            is_autoscaled: autoscalers.iter().any(|other| other.spec.scale_target_ref.name == add_on.name()),
            has_stop_delay: add_on == AddOn::CoreDns && has_musters_stop_delay(deployment),
            is_rolling_out: add_on == AddOn::CoreDns && is_rolling_out(deployment),
            pings: pings::read(deployment),
            has_budget: self.find_budget(add_on).is_some(),
            has_users_budget: users_budgets.any(|budget| selects_pods(budget, template)),
            pods: pods.iter().filter_map(read_pod).collect(),
            eligible_nodes: eligible_nodes.map(|node| node.metadata.name.clone()).collect(),
            has_unread_nodes: nodes.metadata.next_page().is_some(),
        })
    }
}

fn not_deployed(add_on: AddOn) -> KubeError {
    KubeError::Status {
        what: format!("a request for {}", add_on.name()),
        status: 404,
        message: "k3s has not deployed it".to_owned(),
    }
}

impl KubeReader<'_> {
    /// # Errors
    /// If any object cannot be read. No partial reading is returned.
    pub async fn read_add_ons(&self) -> Result<AddOnObjects, KubeError> {
        let mut found = AddOnObjects {
            coredns: self.find_object(&format!("{DEPLOYMENTS}/coredns")).await?,
            traefik: self.find_object(&format!("{DEPLOYMENTS}/traefik")).await?,
            traefik_values: self.read_traefik_values().await?,
            ..AddOnObjects::default()
        };
        found.budgets =
            self.find_object::<List<Budget>>(BUDGETS).await?.map(|list| list.items).unwrap_or_default();

        let deployed = found.list_deployed_by_k3s();
        found.record_strays(&deployed);
        if deployed.is_empty() {
            return Ok(found);
        }

        let namespace: Object = self.read_object(KUBE_SYSTEM_PATH).await?;
        found.seen.is_young = is_young(&namespace);
        found.seen.is_marked_for_failover = namespace.metadata.annotation(FAST_FAILOVER).is_some();
        found.seen.is_marked_as_new = namespace.metadata.annotation(MARK).is_some();

        let autoscalers = self.read_items(AUTOSCALERS).await?;
        let nodes: List<Node> = self.read_object(FIRST_NODES).await?;
        found.supports_sleep_hook = nodes.items.iter().all(supports_sleep_hook);
        for add_on in deployed {
            let selector = encode_selector(found.deployment_of(add_on)?);
            let pods = self.read_items(&format!("{KUBE_SYSTEM_PATH}/pods?labelSelector={selector}")).await?;
            let seen = found.describe(add_on, &pods, &nodes, &autoscalers)?;
            found.seen.add_ons.push(seen);
        }
        Ok(found)
    }
}

impl KubeApi<'_> {
    pub async fn change_add_ons(&self, found: &AddOnObjects, step: &AddOnStep) -> Result<(), KubeError> {
        const WHAT: &str = "a change of an add-on";
        let coredns = format!("{DEPLOYMENTS}/coredns");

        match step {
            AddOnStep::MarkAsNew => {
                let patch = json!({ "metadata": { "annotations": { MARK: "true" } } });
                self.put(WriteMode::Merge, KUBE_SYSTEM_PATH, &patch, WHAT).await
            }
            AddOnStep::AddSecondPod(AddOn::CoreDns) => {
                let deployment = found.deployment_of(AddOn::CoreDns)?;
                let patch = build_coredns_patch(deployment, found.supports_sleep_hook);
                self.put(WriteMode::StrategicMerge, &coredns, &patch, WHAT).await
            }
            AddOnStep::AddSecondPod(AddOn::Traefik) | AddOnStep::MoveValues => {
                self.add_traefik_values(found.traefik_values()?).await
            }
            AddOnStep::RemoveStopDelay => {
                let deployment = found.deployment_of(AddOn::CoreDns)?;
                let Some(name) = deployment.first_container().map(|container| &container.name) else {
                    return Ok(());
                };
                let patch = json!({
                    "metadata": { "resourceVersion": deployment.metadata.resource_version },
                    "spec": { "template": { "spec": { "containers": [{ "name": name, "lifecycle": null }] } } },
                });
                self.put(WriteMode::StrategicMerge, &coredns, &patch, WHAT).await
            }
            AddOnStep::RemoveConfiguration { add_on: AddOn::CoreDns, scales_down } => {
                let version = &found.deployment_of(AddOn::CoreDns)?.metadata.resource_version;
                let mut patch =
                    json!({ "metadata": { "resourceVersion": version, "annotations": { MARK: null } } });
                if *scales_down {
                    patch["spec"]["replicas"] = json!(1);
                }
                self.put(WriteMode::Merge, &coredns, &patch, WHAT).await
            }
            AddOnStep::RemoveConfiguration { add_on: AddOn::Traefik, .. } => {
                self.remove_traefik_values(found.traefik_values()?).await
            }
            // With short HTTP/2 pings, the add-on notices a dead API server sooner.
            AddOnStep::SetPings { add_on, are_short } => {
                let patch = pings::build_patch(found.deployment_of(*add_on)?, *are_short);
                self.put(WriteMode::StrategicMerge, &format!("{DEPLOYMENTS}/{}", add_on.name()), &patch, WHAT)
                    .await
            }
            AddOnStep::AddBudget(add_on) => {
                let budget = build_budget(*add_on, found.deployment_of(*add_on)?);
                self.put(WriteMode::Create, BUDGETS, &budget, WHAT).await
            }
            AddOnStep::RemoveBudget(add_on) => {
                let Some(budget) = found.find_budget(*add_on) else { return Ok(()) };
                let path = format!("{BUDGETS}/{}", budget_name(*add_on));
                self.delete(&path, &budget.metadata.uid, WHAT).await.map(drop)
            }
            AddOnStep::Move { pod, .. } => {
                let eviction =
                    json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
                let path = format!("{KUBE_SYSTEM_PATH}/pods/{pod}/eviction");
                self.put(WriteMode::Create, &path, &eviction, WHAT).await
            }
        }
    }

    /// Deletes an object, but fails if it has changed since it was read, so that no user's edit is lost.
    async fn delete_unchanged(&self, collection: &str, metadata: &Managed) -> Result<(), KubeError> {
        let options = json!({
            "kind": "DeleteOptions", "apiVersion": "v1",
            "preconditions": { "uid": metadata.uid, "resourceVersion": metadata.resource_version },
        });
        let path = format!("{collection}/{}", metadata.name);
        let answer = self.send_delete(&path, &options, MOST_BYTES).await?;

        match answer.status {
            200 | 202 | 404 => Ok(()),
            _ => Err(super::refused(&format!("the deletion of {path}"), &answer)),
        }
    }
}

#[cfg(test)]
mod tests;
