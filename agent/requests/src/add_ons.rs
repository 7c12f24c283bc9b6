//! Makes k3s's add-ons CoreDNS and Traefik highly available, with a second pod and a disruption budget each. This
//! module reads their objects, and performs the steps that `muster_policies::add_ons` decides on.
//!
//! k3s applies its manifests again at every start, as a three-way patch. So Muster can patch the fields that the
//! manifest of CoreDNS leaves out, such as `replicas`. Helm would reset a patch of Traefik's Deployment, so Muster
//! configures Traefik through Helm values instead.

mod pings;
pub mod placement;
mod traefik;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::autoscaling::v1::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Container, Namespace, PodTemplateSpec};
use k8s_openapi::api::policy::v1::PodDisruptionBudget as Budget;
use muster_core::k3s::step::Release;
use muster_core::types::labels::FAST_FAILOVER;
use muster_kube::NodeInfo;
use muster_kube::objects::pod::Pod;
use muster_kube::objects::scheduling::Scheduling;
use muster_kube::objects::{Page, selects, to_unix};
use muster_kube::prelude::*;
use muster_kube::protection::confinement;
use muster_policies::add_ons::{
    AddOn, AddOnPod, AddOnSeen, AddOnStep, Author, ClusterSeen, MARK, NEW_CLUSTER_AGE, REPLICAS,
};
use muster_sys::edge::clock;
use serde_json::{Value, json};

pub use self::traefik::OLD_TRAEFIK_VALUES;
use self::traefik::{TraefikValues, add_traefik_values, read_traefik_values, remove_traefik_values};

/// The annotation with which k3s names the manifest of an object.
const MANIFEST_ANNOTATION: &str = "objectset.rio.cattle.io/owner-name";
/// Only the first Nodes are read, because a cluster with more certainly has room for two pods.
const FIRST_NODES: u32 = 20;
/// CoreDNS would stop at once, so a `preStop` sleep gives every kube-proxy time to remove its endpoint.
const COREDNS_STOP_DELAY_SECONDS: u64 = 5;

fn deployments() -> Collection<Deployment> {
    Collection::in_system()
}

fn budgets() -> Collection<Budget> {
    Collection::in_system()
}

fn find_template(deployment: &Deployment) -> Option<&PodTemplateSpec> {
    deployment.spec.as_ref().map(|spec| &spec.template)
}

fn find_first_container(deployment: &Deployment) -> Option<&Container> {
    find_template(deployment)?.spec.as_ref()?.containers.first()
}

fn select_pods_of(deployment: &Deployment) -> ListParams {
    let labels = deployment.spec.iter().flat_map(|spec| spec.selector.match_labels.iter().flatten());
    let pairs = labels.map(|(key, value)| format!("{key}={value}"));
    ListParams::default().labels(&pairs.collect::<Vec<_>>().join(","))
}

fn is_from_k3s(metadata: &ObjectMeta, add_on: AddOn) -> bool {
    metadata.annotation(MANIFEST_ANNOTATION) == Some(add_on.name())
}

pub(crate) async fn read_system_namespace(api: &KubeReader<'_>) -> Result<PartialObjectMeta, KubeError> {
    api.get(&Collection::<Namespace>::all().read_as(), SYSTEM_NAMESPACE).await
}

pub(crate) async fn annotate_system_namespace(api: &KubeApi<'_>, key: &str) -> Result<(), KubeError> {
    let patch = json!({ "metadata": { "annotations": { key: "true" } } });
    api.merge(&Collection::<Namespace>::all(), SYSTEM_NAMESPACE, &patch).await
}

/// Whether the cluster is new, by the age of its `kube-system` namespace.
pub(crate) fn is_young(namespace: &PartialObjectMeta) -> bool {
    let cutoff = clock::wall_seconds().saturating_sub_unsigned(NEW_CLUSTER_AGE.as_secs());
    to_unix(&namespace.metadata.creation_timestamp).is_some_and(|created| created >= cutoff)
}

fn budget_name(add_on: AddOn) -> String {
    format!("muster-{}", add_on.name())
}

/// A missing selector selects no pod, and an empty one selects all.
fn selects_pods(budget: &Budget, labels: &Labels) -> bool {
    budget
        .spec
        .as_ref()
        .and_then(|spec| spec.selector.as_ref())
        .is_some_and(|selector| selects(selector, labels))
}

fn read_pod(pod: &Pod) -> Option<AddOnPod> {
    if pod.has_ended() || pod.metadata.is_deleted() {
        return None;
    }

    let scheduled = pod.find_condition("PodScheduled");
    Some(AddOnPod {
        name: pod.metadata.name().to_owned(),
        node: pod.spec().node_name.clone(),
        is_ready: pod.is_ready(),
        is_unschedulable: scheduled
            .is_some_and(|condition| condition.reason.as_deref() == Some("Unschedulable")),
    })
}

/// Whether a Node supports a `preStop` hook that sleeps, which Kubernetes refuses before 1.30.
fn supports_sleep_hook(node: &NodeInfo) -> bool {
    let release = node.kubelet_version.as_deref().and_then(Release::parse);
    // A Node whose release is unknown counts as recent.
    release.is_none() || release >= Release::parse("v1.30.0+k3s1")
}

fn build_stop_delay() -> Value {
    json!({ "preStop": { "sleep": { "seconds": COREDNS_STOP_DELAY_SECONDS } } })
}

/// Whether Muster, and not a user, has set the `preStop` sleep. Muster 0.5.0 appears as the field manager
/// `unknown`.
fn has_musters_stop_delay(deployment: &Deployment) -> bool {
    let has_stop_delay = find_first_container(deployment)
        .is_some_and(|container| json!(container.lifecycle) == build_stop_delay());
    let writers = deployment.metadata.managed_fields.iter().flatten();
    let mut lifecycle_writers =
        writers.filter(|writer| json!(writer.fields_v1).to_string().contains("f:lifecycle"));

    has_stop_delay
        && lifecycle_writers.all(|writer| matches!(writer.manager.as_deref(), Some("muster" | "unknown")))
}

/// Whether a rollout is worth waiting for: it is unfinished, has an available pod, and has not been given up.
fn is_rolling_out(deployment: &Deployment) -> bool {
    let Some(status) = &deployment.status else { return false };
    let mut conditions = status.conditions.iter().flatten();
    let has_failed =
        conditions.any(|condition| condition.type_ == "Progressing" && condition.status == "False");
    let [all, updated, available] =
        [status.replicas, status.updated_replicas, status.available_replicas].map(Option::unwrap_or_default);
    let is_unfinished =
        status.observed_generation != deployment.metadata.generation || updated < all || updated > available;

    is_unfinished && available > 0 && !has_failed
}

/// Scales CoreDNS up, marks it as scaled by Muster, and adds `lifecycle` unless the user has set one. The patch
/// fails if the Deployment has changed since it was read.
fn build_coredns_patch(deployment: &Deployment, lifecycle: Option<Value>) -> Value {
    let version = deployment.metadata.version();
    let mut patch = json!({
        "metadata": { "resourceVersion": version, "annotations": { MARK: "true" } },
        "spec": { "replicas": REPLICAS },
    });

    if let Some(container) =
        find_first_container(deployment).filter(|container| container.lifecycle.is_none())
    {
        patch["spec"]["template"]["spec"]["containers"] =
            json!([{ "name": container.name, "lifecycle": lifecycle }]);
    }
    patch
}

/// A PodDisruptionBudget that the Deployment owns, so that Kubernetes deletes both together.
fn build_budget(add_on: AddOn, deployment: &Deployment) -> Value {
    let owner = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "name": add_on.name(), "uid": deployment.metadata.uid(),
    });

    json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": { "name": budget_name(add_on), "ownerReferences": [owner] },
        "spec": {
            "maxUnavailable": 1,
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
            "selector": deployment.spec.as_ref().map(|spec| &spec.selector),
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
        self.budgets.iter().find(|budget| budget.metadata.name() == budget_name(add_on))
    }

    fn describe(
        &self,
        add_on: AddOn,
        pods: &[Pod],
        nodes: &Page<NodeInfo>,
        autoscalers: &[HorizontalPodAutoscaler],
    ) -> Result<AddOnSeen, KubeError> {
        let deployment = self.deployment_of(add_on)?;
        let template = find_template(deployment);
        let pod_labels =
            template.and_then(|template| template.metadata.as_ref()?.labels.clone()).unwrap_or_default();
        let author = match add_on {
            AddOn::CoreDns if deployment.metadata.annotation(MARK).is_none() => Author::K3s,
            AddOn::CoreDns => Author::Muster,
            AddOn::Traefik => self.traefik_values()?.find_author(),
        };
        let mut users_budgets =
            self.budgets.iter().filter(|other| other.metadata.name() != budget_name(add_on));
        // The admission policy confines the pods, so their template does not show it.
        let confined_pod = pods.iter().find(|pod| confinement::is_confined(pod));
        let pod_spec = confined_pod.map(Pod::spec).or(template.and_then(|template| template.spec.as_ref()));
        let scheduling = pod_spec.map(Scheduling::of).unwrap_or_default();
        let eligible_nodes = nodes.items.iter().filter(|node| scheduling.allows(node));

        Ok(AddOnSeen {
            add_on,
            author,
            replicas: deployment
                .spec
                .as_ref()
                .and_then(|spec| spec.replicas)
                .map_or(1, |count| count.unsigned_abs().into()),
            is_autoscaled: autoscalers.iter().any(|other| other.spec.scale_target_ref.name == add_on.name()),
            has_stop_delay: add_on == AddOn::CoreDns && has_musters_stop_delay(deployment),
            is_rolling_out: add_on == AddOn::CoreDns && is_rolling_out(deployment),
            pings: pings::read(deployment),
            has_budget: self.find_budget(add_on).is_some(),
            has_users_budget: users_budgets.any(|budget| selects_pods(budget, &pod_labels)),
            pods: pods.iter().filter_map(read_pod).collect(),
            eligible_nodes: eligible_nodes.map(|node| node.name.clone()).collect(),
            has_unread_nodes: nodes.next.is_some(),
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

/// # Errors
/// If any object cannot be read. No partial reading is returned.
pub async fn read_add_ons(api: &KubeReader<'_>) -> Result<AddOnObjects, KubeError> {
    let mut found = AddOnObjects {
        coredns: api.get_opt(&deployments(), "coredns").await?,
        traefik: api.get_opt(&deployments(), "traefik").await?,
        traefik_values: read_traefik_values(api).await?,
        ..AddOnObjects::default()
    };
    found.budgets = unless_missing(api.list(&budgets(), &ListParams::default()).await)?.unwrap_or_default();

    let deployed = found.list_deployed_by_k3s();
    found.record_strays(&deployed);
    if deployed.is_empty() {
        return Ok(found);
    }

    let namespace = read_system_namespace(api).await?;
    found.seen.is_young = is_young(&namespace);
    found.seen.is_marked_for_failover = namespace.metadata.annotation(FAST_FAILOVER).is_some();
    found.seen.is_marked_as_new = namespace.metadata.annotation(MARK).is_some();

    let autoscalers = api.list(&Collection::in_system(), &ListParams::default()).await?;
    let nodes = api.list_page(&NodeInfo::collection(), &ListParams::default().limit(FIRST_NODES)).await?;
    found.supports_sleep_hook = nodes.items.iter().all(supports_sleep_hook);
    for add_on in deployed {
        let pods = api.list(&Collection::in_system(), &select_pods_of(found.deployment_of(add_on)?)).await?;
        let seen = found.describe(add_on, &pods, &nodes, &autoscalers)?;
        found.seen.add_ons.push(seen);
    }
    Ok(found)
}

pub async fn change_add_ons(
    api: &KubeApi<'_>,
    found: &AddOnObjects,
    step: &AddOnStep,
) -> Result<(), KubeError> {
    let coredns = AddOn::CoreDns.name();
    match step {
        AddOnStep::MarkAsNew => annotate_system_namespace(api, MARK).await,
        AddOnStep::AddSecondPod(AddOn::CoreDns) => {
            let deployment = found.deployment_of(AddOn::CoreDns)?;
            let patch = build_coredns_patch(deployment, found.supports_sleep_hook.then(build_stop_delay));
            api.patch(&deployments(), coredns, Patch::Strategic(&patch)).await
        }
        AddOnStep::AddSecondPod(AddOn::Traefik) | AddOnStep::MoveValues => {
            add_traefik_values(api, found.traefik_values()?).await
        }
        AddOnStep::RemoveStopDelay => {
            let deployment = found.deployment_of(AddOn::CoreDns)?;
            let Some(name) = find_first_container(deployment).map(|container| &container.name) else {
                return Ok(());
            };
            let patch = json!({
                "metadata": { "resourceVersion": deployment.metadata.version() },
                "spec": { "template": { "spec": { "containers": [{ "name": name, "lifecycle": null }] } } },
            });
            api.patch(&deployments(), coredns, Patch::Strategic(&patch)).await
        }
        AddOnStep::RemoveConfiguration { add_on: AddOn::CoreDns, scales_down } => {
            let version = found.deployment_of(AddOn::CoreDns)?.metadata.version();
            let mut patch =
                json!({ "metadata": { "resourceVersion": version, "annotations": { MARK: null } } });
            if *scales_down {
                patch["spec"]["replicas"] = json!(1);
            }
            api.merge(&deployments(), coredns, &patch).await
        }
        AddOnStep::RemoveConfiguration { add_on: AddOn::Traefik, .. } => {
            remove_traefik_values(api, found.traefik_values()?).await
        }
        // With short HTTP/2 pings, the add-on notices a dead API server sooner.
        AddOnStep::SetPings { add_on, are_short } => {
            let patch = pings::build_patch(found.deployment_of(*add_on)?, *are_short);
            api.patch(&deployments(), add_on.name(), Patch::Strategic(&patch)).await
        }
        AddOnStep::AddBudget(add_on) => {
            let budget = build_budget(*add_on, found.deployment_of(*add_on)?);
            api.create(&budgets(), &budget).await
        }
        AddOnStep::RemoveBudget(add_on) => {
            let Some(budget) = found.find_budget(*add_on) else { return Ok(()) };
            api.delete(&budgets(), &budget_name(*add_on), DeleteIf::HasUid(budget.metadata.uid()))
                .await
                .map(drop)
        }
        AddOnStep::Move { pod, .. } => api.evict(SYSTEM_NAMESPACE, pod).await,
    }
}

#[cfg(test)]
mod tests;
