//! Reads k3s's CoreDNS and Traefik, and carries out the steps that give each a second pod.
//!
//! k3s applies its manifests again at every start, as a three-way patch. So the fields that its manifest of
//! CoreDNS leaves out, such as `replicas`, keep their values. Helm resets Traefik's Deployment, so Traefik gets
//! values for Helm.

mod traefik;

use muster_core::decide::add_ons::{
    AddOn, AddOnPod, AddOnSeen, Author, ClusterSeen, NEW_CLUSTER_AGE, REPLICAS, Step,
};
use muster_core::types::url_encoded;
use muster_sys::edge::clock;
use muster_sys::edge::http::WriteMode;
use serde_json::{Value, json};

use self::traefik::TraefikValues;
use super::{KubeApi, KubeError, KubeReader};

/// An annotation on `kube-system` in a new cluster, and on CoreDNS's Deployment once Muster has scaled it.
pub const MARK: &str = "muster.internal/spread-add-ons";
/// The annotation with which k3s names the manifest of an object.
const MANIFEST: &str = "objectset.rio.cattle.io/owner-name";
const NAMESPACE: &str = "/api/v1/namespaces/kube-system";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/kube-system/deployments";
const BUDGETS: &str = "/apis/policy/v1/namespaces/kube-system/poddisruptionbudgets";
const AUTOSCALERS: &str = "/apis/autoscaling/v1/namespaces/kube-system/horizontalpodautoscalers";
/// A cluster with more Nodes has room for two pods.
const FIRST_NODES: &str = "/api/v1/nodes?limit=20";
const MOST_BYTES: usize = 4 << 20;
/// CoreDNS stops at once, and every kube-proxy must first learn that it will.
const COREDNS_STOP_DELAY_SECONDS: u64 = 5;

pub(super) fn list_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn find_condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    list_items(&object["status"]["conditions"]).find(|condition| condition["type"] == kind)
}

pub(super) fn is_ready(object: &Value) -> bool {
    find_condition(object, "Ready").is_some_and(|condition| condition["status"] == "True")
}

/// A map of labels, as the value of `labelSelector` in a URL.
fn encode_selector(labels: &Value) -> String {
    let pairs = labels.as_object().into_iter().flatten().map(|(key, value)| format!("{key}={}", text(value)));
    url_encoded(&pairs.collect::<Vec<_>>().join(","))
}

fn has_labels(object: &Value, wanted: &Value) -> bool {
    wanted.as_object().into_iter().flatten().all(|(key, value)| object["metadata"]["labels"][key] == *value)
}

fn is_from_k3s(object: &Value, add_on: AddOn) -> bool {
    object["metadata"]["annotations"][MANIFEST] == add_on.name()
}

fn name_budget(add_on: AddOn) -> String {
    format!("muster-{}", add_on.name())
}

fn selects_pods(budget: &Value, template: &Value) -> bool {
    let selector = &budget["spec"]["selector"];
    let holds = |expression: &Value| {
        let label = &template["metadata"]["labels"][text(&expression["key"])];
        let is_listed = list_items(&expression["values"]).any(|value| value == label);
        match text(&expression["operator"]) {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => !label.is_null(),
            _ => label.is_null(),
        }
    };

    selector.is_object()
        && has_labels(template, &selector["matchLabels"])
        && list_items(&selector["matchExpressions"]).all(holds)
}

fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let fits = |field: &str| text(&toleration[field]).is_empty() || toleration[field] == taint[field];
    let fits_value =
        toleration["operator"] == "Exists" || text(&toleration["value"]) == text(&taint["value"]);

    fits("key") && fits("effect") && fits_value
}

fn takes_pod(node: &Value, pod_spec: &Value) -> bool {
    let is_harmless = |taint: &Value| {
        taint["effect"] == "PreferNoSchedule"
            || list_items(&pod_spec["tolerations"]).any(|toleration| tolerates(toleration, taint))
    };

    is_ready(node)
        && node["spec"]["unschedulable"] != true
        && has_labels(node, &pod_spec["nodeSelector"])
        && list_items(&node["spec"]["taints"]).all(is_harmless)
}

fn read_pod(pod: &Value) -> Option<AddOnPod> {
    let has_ended = matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed");
    if has_ended || !pod["metadata"]["deletionTimestamp"].is_null() {
        return None;
    }

    Some(AddOnPod {
        name: text(&pod["metadata"]["name"]).to_owned(),
        node: text(&pod["spec"]["nodeName"]).to_owned(),
        is_ready: is_ready(pod),
        is_unschedulable: find_condition(pod, "PodScheduled")
            .is_some_and(|one| one["reason"] == "Unschedulable"),
    })
}

fn build_stop_delay() -> Value {
    json!({ "preStop": { "sleep": { "seconds": COREDNS_STOP_DELAY_SECONDS } } })
}

/// A user may have set the same delay. The API knows Muster 0.5.0 as the field manager `unknown`.
fn has_musters_stop_delay(deployment: &Value) -> bool {
    let mut authors = list_items(&deployment["metadata"]["managedFields"])
        .filter(|writer| writer["fieldsV1"].to_string().contains("f:lifecycle"));

    deployment["spec"]["template"]["spec"]["containers"][0]["lifecycle"] == build_stop_delay()
        && authors.all(|writer| matches!(text(&writer["manager"]), "muster" | "unknown"))
}

/// A rollout that has no serving pod, or that Kubernetes has given up on, is not worth waiting for.
fn is_rolling_out(deployment: &Value) -> bool {
    let status = &deployment["status"];
    let count = |field: &str| status[field].as_u64().unwrap_or(0);
    let has_failed = find_condition(deployment, "Progressing").is_some_and(|one| one["status"] == "False");
    let is_unfinished = status["observedGeneration"] != deployment["metadata"]["generation"]
        || count("updatedReplicas") < count("replicas")
        || count("updatedReplicas") > count("availableReplicas");

    is_unfinished && count("availableReplicas") > 0 && !has_failed
}

/// The patch fails if the Deployment has changed since it was read.
fn build_coredns_patch(deployment: &Value) -> Value {
    let version = &deployment["metadata"]["resourceVersion"];
    let mut patch = json!({
        "metadata": { "resourceVersion": version, "annotations": { MARK: "true" } },
        "spec": { "replicas": REPLICAS },
    });

    let container = &deployment["spec"]["template"]["spec"]["containers"][0];
    if container["lifecycle"].is_null() {
        patch["spec"]["template"]["spec"]["containers"] =
            json!([{ "name": container["name"], "lifecycle": build_stop_delay() }]);
    }
    patch
}

/// Kubernetes deletes the budget with its Deployment.
fn build_budget(add_on: AddOn, deployment: &Value) -> Value {
    let owner = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "name": add_on.name(), "uid": deployment["metadata"]["uid"],
    });

    json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": { "name": name_budget(add_on), "ownerReferences": [owner] },
        "spec": {
            "maxUnavailable": 1,
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
            "selector": deployment["spec"]["selector"],
        },
    })
}

/// One reading of the add-ons. The steps apply to the objects as they were then.
#[derive(Default)]
pub struct AddOnObjects {
    pub seen: ClusterSeen,
    coredns: Value,
    traefik: Value,
    traefik_values: TraefikValues,
    budgets: Value,
}

impl AddOnObjects {
    fn deployment_of(&self, add_on: AddOn) -> &Value {
        match add_on {
            AddOn::CoreDns => &self.coredns,
            AddOn::Traefik => &self.traefik,
        }
    }

    fn find_budget(&self, add_on: AddOn) -> Option<&Value> {
        list_items(&self.budgets["items"]).find(|budget| budget["metadata"]["name"] == name_budget(add_on))
    }

    fn find_author(&self, add_on: AddOn) -> Author {
        match add_on {
            AddOn::CoreDns if self.coredns["metadata"]["annotations"][MARK].is_null() => Author::K3s,
            AddOn::CoreDns => Author::Muster,
            AddOn::Traefik => self.traefik_values.find_author(),
        }
    }

    fn describe(&self, add_on: AddOn, pods: &Value, nodes: &Value, autoscalers: &Value) -> AddOnSeen {
        let deployment = self.deployment_of(add_on);
        let template = &deployment["spec"]["template"];
        let scales_it = |autoscaler: &Value| autoscaler["spec"]["scaleTargetRef"]["name"] == add_on.name();
        let is_users = |budget: &&Value| budget["metadata"]["name"] != name_budget(add_on);
        let machines = list_items(&nodes["items"]).filter(|node| takes_pod(node, &template["spec"]));

        AddOnSeen {
            add_on,
            author: self.find_author(add_on),
            replicas: deployment["spec"]["replicas"].as_u64().unwrap_or(1),
            is_autoscaled: list_items(&autoscalers["items"]).any(scales_it),
            has_stop_delay: add_on == AddOn::CoreDns && has_musters_stop_delay(deployment),
            is_rolling_out: add_on == AddOn::CoreDns && is_rolling_out(deployment),
            has_budget: self.find_budget(add_on).is_some(),
            has_users_budget: list_items(&self.budgets["items"])
                .filter(is_users)
                .any(|budget| selects_pods(budget, template)),
            pods: list_items(&pods["items"]).filter_map(read_pod).collect(),
            machines: machines.map(|node| text(&node["metadata"]["name"]).to_owned()).collect(),
            has_more_machines: !text(&nodes["metadata"]["continue"]).is_empty(),
        }
    }
}

impl KubeReader<'_> {
    pub(super) async fn read_json(&self, path: &str) -> Result<Value, KubeError> {
        self.read(path, MOST_BYTES, path).await
    }

    /// Returns null if there is no such object.
    pub(super) async fn find_json(&self, path: &str) -> Result<Value, KubeError> {
        match self.read_json(path).await {
            Err(KubeError::Status { status: 404, .. }) => Ok(Value::Null),
            object => object,
        }
    }

    /// # Errors
    /// If any object cannot be read. No partial reading is returned.
    pub async fn read_add_ons(&self) -> Result<AddOnObjects, KubeError> {
        let mut found = AddOnObjects {
            coredns: self.find_json(&format!("{DEPLOYMENTS}/coredns")).await?,
            traefik: self.find_json(&format!("{DEPLOYMENTS}/traefik")).await?,
            ..AddOnObjects::default()
        };

        let mut deployed = Vec::new();
        if is_from_k3s(&found.coredns, AddOn::CoreDns) {
            deployed.push(AddOn::CoreDns);
        }
        if !found.traefik.is_null()
            && let Some(values) = self.read_traefik_values().await?
        {
            found.traefik_values = values;
            deployed.push(AddOn::Traefik);
        }
        if deployed.is_empty() {
            return Ok(found);
        }

        // Times in this format sort like their texts.
        let namespace = self.read_json(NAMESPACE).await?;
        let oldest_new = clock::utc(clock::wall_seconds().saturating_sub_unsigned(NEW_CLUSTER_AGE.as_secs()));
        found.seen.is_young = text(&namespace["metadata"]["creationTimestamp"]) >= oldest_new.as_str();
        found.seen.is_marked_as_new = !namespace["metadata"]["annotations"][MARK].is_null();

        found.budgets = self.read_json(BUDGETS).await?;
        let autoscalers = self.read_json(AUTOSCALERS).await?;
        let nodes = self.read_json(FIRST_NODES).await?;
        for add_on in deployed {
            let selector = encode_selector(&found.deployment_of(add_on)["spec"]["selector"]["matchLabels"]);
            let pods = self.read_json(&format!("{NAMESPACE}/pods?labelSelector={selector}")).await?;
            let seen = found.describe(add_on, &pods, &nodes, &autoscalers);
            found.seen.add_ons.push(seen);
        }
        Ok(found)
    }
}

impl KubeApi<'_> {
    pub async fn change_add_ons(&self, found: &AddOnObjects, step: &Step) -> Result<(), KubeError> {
        const WHAT: &str = "a change of an add-on";
        let coredns = format!("{DEPLOYMENTS}/coredns");

        match step {
            Step::MarkAsNew => {
                let patch = json!({ "metadata": { "annotations": { MARK: "true" } } });
                self.put(WriteMode::Merge, NAMESPACE, &patch, WHAT).await
            }
            Step::Double(AddOn::CoreDns) => {
                self.put(WriteMode::StrategicMerge, &coredns, &build_coredns_patch(&found.coredns), WHAT)
                    .await
            }
            Step::Double(AddOn::Traefik) | Step::MoveValues => {
                self.add_traefik_values(&found.traefik_values).await
            }
            Step::RemoveStopDelay => {
                let name = &found.coredns["spec"]["template"]["spec"]["containers"][0]["name"];
                let patch = json!({
                    "metadata": { "resourceVersion": found.coredns["metadata"]["resourceVersion"] },
                    "spec": { "template": { "spec": { "containers": [{ "name": name, "lifecycle": null }] } } },
                });
                self.put(WriteMode::StrategicMerge, &coredns, &patch, WHAT).await
            }
            Step::Release { add_on: AddOn::CoreDns, scales_down } => {
                let version = &found.coredns["metadata"]["resourceVersion"];
                let mut patch =
                    json!({ "metadata": { "resourceVersion": version, "annotations": { MARK: null } } });
                if *scales_down {
                    patch["spec"]["replicas"] = json!(1);
                }
                self.put(WriteMode::Merge, &coredns, &patch, WHAT).await
            }
            Step::Release { add_on: AddOn::Traefik, .. } => {
                self.remove_traefik_values(&found.traefik_values).await
            }
            Step::AddBudget(add_on) => {
                let budget = build_budget(*add_on, found.deployment_of(*add_on));
                self.put(WriteMode::Create, BUDGETS, &budget, WHAT).await
            }
            Step::RemoveBudget(add_on) => {
                let Some(budget) = found.find_budget(*add_on) else { return Ok(()) };
                let path = format!("{BUDGETS}/{}", name_budget(*add_on));
                self.delete(&path, text(&budget["metadata"]["uid"]), WHAT).await.map(drop)
            }
            Step::Move { pod, .. } => {
                let eviction =
                    json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
                self.put(WriteMode::Create, &format!("{NAMESPACE}/pods/{pod}/eviction"), &eviction, WHAT)
                    .await
            }
        }
    }

    /// Fails if a user has written into the object since it was read.
    async fn delete_unchanged(&self, collection: &str, object: &Value) -> Result<(), KubeError> {
        let metadata = &object["metadata"];
        let options = json!({
            "kind": "DeleteOptions", "apiVersion": "v1",
            "preconditions": { "uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"] },
        });
        let path = format!("{collection}/{}", text(&metadata["name"]));
        let answer = self.send_delete(&path, &options, MOST_BYTES).await?;

        match answer.status {
            200 | 202 | 404 => Ok(()),
            _ => Err(super::refused(&format!("the deletion of {path}"), &answer)),
        }
    }
}

#[cfg(test)]
mod tests;
