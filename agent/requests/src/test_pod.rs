//! Tests whether a Node can start pods. Each call of `advance` checks the test's progress, and creates a pause pod
//! on the Node if necessary. Any other pod that has started there since the test began counts as well.

use std::time::Duration;

use muster_core::types::labels::{CORDONED, POD_TEST};
use muster_core::types::{chain, url_encoded};
use muster_policies::pod_tests::{Assignment, Part, PodAnswer};
use muster_sys::edge::clock;
use muster_sys::edge::http::WriteMode;
use serde_json::{Value, json};

use super::objects::node::Node;
use super::objects::pod::{Pod, PodStatus};
use super::objects::{Condition, Event, List};
use super::{KubeApi, KubeError, refused};

/// The prefix of a test pod's name. The name of the tested machine follows it.
pub(crate) const TEST_POD_PREFIX: &str = "muster-test-";
const PODS: &str = "/api/v1/namespaces/kube-system/pods";
const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";
const MAX_BYTES: usize = 16 << 20;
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
    node.spec.taints.iter().map(|taint| taint.key.as_str())
}

/// The result of the test, if the Node's cordon or taints already decide it.
fn judge_node(node: &Node) -> Option<Progress> {
    // Only an operator's cordon skips the test, because Muster's own lasts until the checks after a reboot pass.
    if node.spec.unschedulable && node.metadata.label(CORDONED).is_none() {
        return Some(Progress::Skipped("the Node is cordoned".to_owned()));
    }

    let taint = list_taints(node).find(|key| is_fault_taint(key))?;
    Some(Progress::Blocked(Part::Start, format!("its Node has the taint {taint}")))
}

fn runs_with_address(pod: &Pod) -> bool {
    let runs = pod.status.container_statuses.iter().any(|container| container.state.running.is_some());
    runs && !pod.spec.host_network && pod.status.address.is_some()
}

/// Whether the Node is at its pod limit. The scheduler could then evict a pod of a lower priority for the test.
fn is_full(node: &Node, pods: &[Pod]) -> bool {
    let other_pods =
        pods.iter().filter(|pod| !pod.has_ended() && !pod.metadata.labels.contains_key(POD_TEST));
    let limit = node.status.allocatable.pods.as_ref().and_then(|text| text.parse().ok());
    limit.is_some_and(|limit: usize| other_pods.count() >= limit)
}

/// Whether the pod is unscheduled because the Node is full, or because an admission policy has changed the pod.
/// Neither is a fault of the Node. A pod that is unschedulable only because of a taint does not excuse the Node.
fn excuses_node(condition: &Condition) -> bool {
    let message = condition.message.as_deref().unwrap_or_default();
    match condition.reason.as_deref() {
        Some("Unschedulable") => message.contains("Insufficient") || !message.contains("taint"),
        Some("SchedulingGated") => true,
        _ => false,
    }
}

/// Judges a test pod that does not run. `warning` is its newest Warning event.
fn judge_pod(pod: &Pod, warning: Option<String>) -> Progress {
    let PodStatus { reason, message, conditions, .. } = &pod.status;
    let message = message.as_deref().unwrap_or_default();

    if let Some(condition) = conditions.0.iter().find(|condition| excuses_node(condition)) {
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
        None if pod.spec.node_name.is_none() => Progress::Waiting("the scheduler has not placed the pod"),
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

    fn pod_path(&self) -> String {
        format!("{PODS}/{}", url_encoded(&self.name()))
    }

    fn node_path(&self) -> String {
        format!("/api/v1/nodes/{}", url_encoded(&self.assignment.node))
    }

    /// # Errors
    /// If the API cannot be read, which says nothing about the Node.
    pub async fn advance(&self) -> Result<Progress, KubeError> {
        let node: Node = self.api.read(&self.node_path(), MAX_BYTES, "the Node").await?;
        if let Some(progress) = judge_node(&node) {
            return Ok(progress);
        }

        let selector = url_encoded(&format!("spec.nodeName={}", self.assignment.node));
        let path = format!("/api/v1/pods?resourceVersion=0&fieldSelector={selector}");
        let pods: List<Pod> = self.api.read(&path, MAX_BYTES, "the list of pods").await?;
        let test_started_at = clock::utc(self.assignment.since);
        let is_new =
            |pod: &Pod| pod.status.start_time.as_ref().is_some_and(|start| *start >= test_started_at);
        if pods.items.iter().any(|pod| is_new(pod) && runs_with_address(pod)) {
            return Ok(self.check_kubelet_access().await);
        }
        if is_full(&node, &pods.items) {
            return Ok(Progress::Skipped("the Node is full".to_owned()));
        }

        match self.api.read::<Pod>(&self.pod_path(), MAX_BYTES, "the test pod").await {
            Ok(pod) => self.follow_pod(&node, &pod).await,
            Err(KubeError::Status { status: 404, .. }) => self.create(&node).await,
            Err(error) => Err(error),
        }
    }

    async fn follow_pod(&self, node: &Node, pod: &Pod) -> Result<Progress, KubeError> {
        // The label holds the start time of the test for which the pod was created.
        if pod.metadata.labels.get(POD_TEST) != Some(&self.assignment.since.to_string()) {
            self.delete().await?;
            return Ok(Progress::Waiting("the pod of an earlier test is still there"));
        }
        if runs_with_address(pod) {
            return Ok(self.check_kubelet_access().await);
        }

        let pod_selector = format!("involvedObject.uid={},type=Warning", pod.metadata.uid);
        let mut warning = self.find_newest_event("kube-system", &pod_selector).await?;
        if node.spec.pod_network.is_none() {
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
        let path = format!("/api/v1/namespaces/{namespace}/events?fieldSelector={}", url_encoded(selector));
        let events: List<Event> = self.api.read(&path, MAX_BYTES, "the list of Events").await?;
        // A `BackOff` event reports only that the kubelet waits before a retry, and not why.
        let causes = events.items.iter().filter(|event| event.reason.as_deref() != Some("BackOff"));
        Ok(causes.max_by_key(|event| &event.last_timestamp).map(describe_event))
    }

    async fn check_kubelet_access(&self) -> Progress {
        let cause = match self.api.get(&format!("{}/proxy/healthz", self.node_path()), MAX_BYTES).await {
            Ok(answer) if answer.status == 200 => return Progress::Passed,
            Ok(answer) => super::message(&answer),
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

        let manifest = self.build_manifest(node).to_string().into_bytes();
        let answer =
            self.api.write_within(CREATE_TIMEOUT, WriteMode::Create, PODS, manifest, MAX_BYTES).await?;

        Ok(match answer.status {
            200..=202 | 409 => Progress::Waiting("the pod has not started"),
            status => judge_refusal(status, super::message(&answer)),
        })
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
            "apiVersion": "v1", "kind": "Node", "name": name, "uid": node.metadata.uid, "controller": true,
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
        let options = json!({ "kind": "DeleteOptions", "apiVersion": "v1" });
        let answer = self.api.send_delete(&self.pod_path(), &options, MAX_BYTES).await?;

        match answer.status {
            200 | 202 | 404 => Ok(()),
            _ => Err(refused("the deletion of the test pod", &answer)),
        }
    }

    /// Writes the test's result into an annotation of the Node, or removes it. The patch goes to the `status`
    /// subresource, which webhooks for Nodes rarely check.
    pub async fn write_answer(&self, answer: Option<&PodAnswer>) -> Result<(), KubeError> {
        let value = answer.map(|answer| json!(answer).to_string());
        let patch = json!({ "metadata": { "annotations": { POD_TEST: value } } }).to_string().into_bytes();
        let path = format!("{}/status", self.node_path());
        let written = self.api.write(WriteMode::Merge, &path, patch, MAX_BYTES).await?;

        match written.status {
            200 | 404 => Ok(()),
            _ => Err(refused("the result of the pod test", &written)),
        }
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
    super::quotes::unquote(&message)
}

#[cfg(test)]
mod tests;
