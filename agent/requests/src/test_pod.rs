//! Tests whether a Node can start pods. Each call of `advance` checks the test's progress, and creates a pause pod
//! on the Node if necessary. Any other pod that has started there since the test began counts as well.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, Node, PodCondition, PodStatus};
use muster_core::types::chain;
use muster_core::types::labels::{CORDONED, POD_TEST};
use muster_kube::objects::pod::{Pod, on_node};
use muster_kube::objects::to_unix;
use muster_kube::prelude::*;
use muster_kube::quotes::unquote;
use muster_policies::pod_tests::{Assignment, Part, PodAnswer};
use serde_json::{Value, json};

/// The prefix of a test pod's name. The name of the tested machine follows it.
pub(crate) const TEST_POD_PREFIX: &str = "muster-test-";
const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";
/// Longer than the 30 s that the API waits for a webhook, because only then does its error name the webhook.
const CREATE_TIMEOUT: Duration = Duration::from_secs(35);
/// The pod's `activeDeadlineSeconds`, which stops it if the server that runs the test has died.
const POD_LIFETIME_SECONDS: u64 = 600;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    Passed,
    /// The test does not apply, for this reason.
    Skipped(String),
    /// The part of the test that fails, and the obstacle that Kubernetes reports.
    Blocked(Part, String),
    /// Kubernetes reports no obstacle, and this step is missing.
    Waiting(&'static str),
}

/// Whether Kubernetes itself sets this taint on a Node that cannot run pods.
pub fn is_fault_taint(key: &str) -> bool {
    const FAULTS: [&str; 6] = [
        "not-ready",
        "unreachable",
        "memory-pressure",
        "disk-pressure",
        "pid-pressure",
        "network-unavailable",
    ];

    key == "node.cloudprovider.kubernetes.io/uninitialized"
        || key.strip_prefix("node.kubernetes.io/").is_some_and(|name| FAULTS.contains(&name))
}

fn list_taints(node: &Node) -> impl Iterator<Item = &str> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).map(|taint| taint.key.as_str())
}

/// The result of the test, if the Node's cordon or taints already decide it.
fn judge_node(node: &Node) -> Option<Progress> {
    // Only an operator's cordon skips the test, because Muster's own lasts until the checks after a reboot pass.
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    if is_cordoned && node.metadata.label(CORDONED).is_none() {
        return Some(Progress::Skipped("the Node is cordoned".to_owned()));
    }

    let taint = list_taints(node).find(|key| is_fault_taint(key))?;
    Some(Progress::Blocked(Part::Start, format!("its Node has the taint {taint}")))
}

fn runs_with_address(pod: &Pod) -> bool {
    pod.has_running_container() && !pod.uses_host_network() && pod.status().pod_ip.is_some()
}

/// Whether the Node is at its pod limit. The scheduler could then evict a pod of a lower priority for the test.
fn is_full(node: &Node, pods: &[Pod]) -> bool {
    let other_pods = pods.iter().filter(|pod| !pod.has_ended() && pod.metadata.label(POD_TEST).is_none());
    let limit =
        node.status.as_ref().and_then(|status| status.allocatable.as_ref()?.get("pods")?.0.parse().ok());
    limit.is_some_and(|limit: usize| other_pods.count() >= limit)
}

/// Whether the pod is unscheduled because the Node is full, or because an admission policy has changed the pod.
/// Neither is a fault of the Node. A pod that is unschedulable only because of a taint does not excuse the Node.
fn excuses_node(condition: &PodCondition) -> bool {
    let message = condition.message.as_deref().unwrap_or_default();
    match condition.reason.as_deref() {
        Some("Unschedulable") => message.contains("Insufficient") || !message.contains("taint"),
        Some("SchedulingGated") => true,
        _ => false,
    }
}

/// Judges a test pod that does not run. `warning` is its newest Warning event.
fn judge_pod(pod: &Pod, warning: Option<String>) -> Progress {
    let PodStatus { reason, message, conditions, .. } = pod.status();
    let message = message.as_deref().unwrap_or_default();

    if let Some(condition) = conditions.iter().flatten().find(|condition| excuses_node(condition)) {
        return Progress::Skipped(condition.message.clone().unwrap_or_default());
    }
    // The kubelet has rejected the pod for lack of a resource, as in `OutOfmemory`.
    if reason.as_ref().is_some_and(|reason| reason.starts_with("OutOf")) {
        return Progress::Skipped(message.to_owned());
    }
    // The pod's sandbox has started from the same pause image, so the image is there. An image error then means
    // that an admission policy has changed the pod's image, or demands a pull.
    if let Some(reason) = pod.list_wait_reasons().find(|reason| reason.contains("Image")) {
        return Progress::Skipped(reason.to_owned());
    }

    match warning.or_else(|| reason.as_ref().map(|reason| format!("{reason}: {message}"))) {
        Some(warning) => Progress::Blocked(Part::Start, warning),
        None if pod.node_name().is_none() => Progress::Waiting("the scheduler has not placed the pod"),
        None => Progress::Waiting("the kubelet has not started the pod"),
    }
}

/// Judges a refusal to create the pod. A policy's denial skips the test. A cause that blocks all pods fails it: a dead
/// webhook, or a new cluster that has no default service account yet.
fn judge_refusal(status: u16, message: String) -> Progress {
    let is_new_cluster = message.contains("error looking up service account");
    let is_policy = matches!(status, 400 | 403 | 422) || message.contains("denied the request");

    if is_policy && !is_new_cluster {
        return Progress::Skipped(message);
    }
    Progress::Blocked(Part::Start, format!("the API creates no pod: {message}"))
}

pub struct TestPod<'a> {
    pub api: KubeApi<'a>,
    pub assignment: &'a Assignment,
}

impl TestPod<'_> {
    fn name(&self) -> String {
        format!("{TEST_POD_PREFIX}{}", self.assignment.node)
    }

    /// # Errors
    /// If the API cannot be read, which says nothing about the Node.
    pub async fn advance(&self) -> Result<Progress, KubeError> {
        let node: Node = self.api.get(&Collection::all(), &self.assignment.node).await?;
        if let Some(progress) = judge_node(&node) {
            return Ok(progress);
        }

        let pods = self.api.list(&Collection::all(), &on_node(&self.assignment.node).at("0")).await?;
        let is_new =
            |pod: &Pod| to_unix(&pod.status().start_time).is_some_and(|start| start >= self.assignment.since);
        if pods.iter().any(|pod| is_new(pod) && runs_with_address(pod)) {
            return Ok(self.check_kubelet_access().await);
        }
        if is_full(&node, &pods) {
            return Ok(Progress::Skipped("the Node is full".to_owned()));
        }

        match self.api.get_opt(&Collection::in_system(), &self.name()).await? {
            Some(pod) => self.follow_pod(&node, &pod).await,
            None => self.create(&node).await,
        }
    }

    async fn follow_pod(&self, node: &Node, pod: &Pod) -> Result<Progress, KubeError> {
        // The label holds the start time of the test for which the pod was created.
        if pod.metadata.label(POD_TEST) != Some(self.assignment.since.to_string().as_str()) {
            self.delete().await?;
            return Ok(Progress::Waiting("the pod of an earlier test is still there"));
        }
        if runs_with_address(pod) {
            return Ok(self.check_kubelet_access().await);
        }

        let pod_selector = format!("involvedObject.uid={},type=Warning", pod.metadata.uid());
        let mut warning = self.find_newest_event("kube-system", &pod_selector).await?;
        if node.spec.as_ref().is_none_or(|spec| spec.pod_cidr.is_none()) {
            let node_selector =
                format!("involvedObject.name={},reason=CIDRNotAvailable", self.assignment.node);
            if let Some(event) = self.find_newest_event("default", &node_selector).await? {
                warning = Some(format!("its Node has no address range for pods ({event})"));
            }
        }

        // The kubelet never retries a pod that it has rejected, so delete it, and let the next call create another.
        if pod.has_ended() {
            self.delete().await?;
        }
        Ok(judge_pod(pod, warning))
    }

    async fn find_newest_event(&self, namespace: &str, selector: &str) -> Result<Option<String>, KubeError> {
        let events: Vec<Event> =
            self.api.list(&Collection::within(namespace), &ListParams::default().fields(selector)).await?;
        // A `BackOff` event reports only that the kubelet waits before a retry, and not why.
        let causes = events.iter().filter(|event| event.reason.as_deref() != Some("BackOff"));
        Ok(causes.max_by_key(|event| &event.last_timestamp).map(describe_event))
    }

    async fn check_kubelet_access(&self) -> Progress {
        let cause = match self.api.reach_kubelet(&self.assignment.node).await {
            Ok(()) => return Progress::Passed,
            Err(KubeError::Status { message, .. }) => message,
            Err(KubeError::Http(error)) => chain(&error),
            Err(error) => chain(&error),
        };
        Progress::Blocked(
            Part::Kubelet,
            format!("pods start, but the API does not reach the kubelet for logs and exec: {cause}"),
        )
    }

    async fn create(&self, node: &Node) -> Result<Progress, KubeError> {
        // The tested machine itself names the image. Allow only pause images, or a worker could run anything.
        let image = &self.assignment.image;
        if !image.contains("pause") {
            return Ok(Progress::Skipped("its pause image has an unusual name".to_owned()));
        }

        let pods = Collection::<Pod>::in_system();
        match self.api.create_slowly(&pods, &self.build_manifest(node), CREATE_TIMEOUT).await {
            Ok(()) | Err(KubeError::Status { status: 409, .. }) => {
                Ok(Progress::Waiting("the pod has not started"))
            }
            Err(KubeError::Status { status, message, .. }) => Ok(judge_refusal(status, message)),
            Err(error) => Err(error),
        }
    }

    /// The pod meets the `restricted` Pod Security Standard, and passes the scheduler like any other.
    fn build_manifest(&self, node: &Node) -> Value {
        let Assignment { node: name, since, image } = self.assignment;
        let tolerated = list_taints(node).chain([CORDON_TAINT]);
        let tolerations: Vec<Value> =
            tolerated.map(|key| json!({ "key": key, "operator": "Exists" })).collect();
        let this_node =
            json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [name] }] });
        let owner = json!({
            "apiVersion": "v1", "kind": "Node", "name": name, "uid": node.metadata.uid(), "controller": true,
        });
        let security = json!({
            "runAsNonRoot": true, "runAsUser": 65535, "allowPrivilegeEscalation": false,
            "capabilities": { "drop": ["ALL"] }, "seccompProfile": { "type": "RuntimeDefault" },
        });

        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": self.name(), "labels": { POD_TEST: since.to_string() }, "ownerReferences": [owner] },
            "spec": {
                "affinity": { "nodeAffinity": {
                    "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [this_node] },
                } },
                "tolerations": tolerations,
                "automountServiceAccountToken": false,
                "activeDeadlineSeconds": POD_LIFETIME_SECONDS,
                "terminationGracePeriodSeconds": 0,
                "containers": [{ "name": "pause", "image": image, "imagePullPolicy": "Never", "securityContext": security }],
            },
        })
    }

    pub async fn delete(&self) -> Result<(), KubeError> {
        self.api.delete(&Collection::<Pod>::in_system(), &self.name(), DeleteIf::Exists).await.map(drop)
    }

    /// Writes the test's result into an annotation of the Node, or removes it. The patch goes to the `status`
    /// subresource, which webhooks for Nodes rarely check.
    pub async fn write_answer(&self, answer: Option<&PodAnswer>) -> Result<(), KubeError> {
        let value = answer.map(|answer| json!(answer).to_string());
        let patch = json!({ "metadata": { "annotations": { POD_TEST: value } } });
        let nodes = Collection::<Node>::all();
        unless_missing(self.api.patch_status(&nodes, &self.assignment.node, Patch::Merge(&patch)).await)
            .map(drop)
    }
}

fn describe_event(event: &Event) -> String {
    let parts = [event.reason.clone(), event.message.as_deref().map(drop_ids)];
    parts.into_iter().flatten().collect::<Vec<_>>().join(": ")
}

/// Removes sandbox IDs from a message. Each attempt has another ID, which would make one cause look like many.
fn drop_ids(message: &str) -> String {
    let mut message = message.replace("rpc error: code = Unknown desc = ", "");
    let words = message.split(|letter: char| !letter.is_ascii_hexdigit());
    let ids: Vec<String> = words.filter(|word| word.len() == 64).map(str::to_owned).collect();

    for id in ids {
        message = message.replace(&format!(" \"{id}\""), "").replace(&id, "ID");
    }
    unquote(&message)
}

#[cfg(test)]
mod tests;
