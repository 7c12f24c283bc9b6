//! The calls to the Kubernetes API that healing needs: the Lease, marks on Nodes, and moving pods away.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{KubeApi, KubeError, refused, says_not_found};
use crate::edge::http::WriteMode;
use crate::k3s::lease::LeaseSeen;
use crate::types::labels::{CORDONED, DESTROYED, ORDER, OUT_OF_SERVICE};
use crate::types::{Known, chain, try_yes, url_encoded};

/// Path of Leases in the namespace of the system.
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
/// Most bytes of a list of one machine's pods.
const PODS_BYTES: usize = 16 * 1024 * 1024;

/// Path of the Secret in which k3s keeps the hash of a node's password.
fn password_path(node: &str) -> String {
    format!("/api/v1/namespaces/kube-system/secrets/{}.node-password.k3s", node.to_lowercase())
}

/// A pod that must be moved away.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    /// Whether a controller recreates it elsewhere. Otherwise an eviction deletes it permanently.
    pub controlled: bool,
    /// Whether it was evicted or deleted, and has not stopped yet.
    pub terminating: bool,
}

/// Why these pods, which a drain has left on a machine, hold its reboot. A terminating pod does not: its
/// budget has agreed.
pub fn holds_reboot(left: &[Pod]) -> Option<String> {
    let named = |controlled: bool| {
        let mut pods = left.iter().filter(|pod| !pod.terminating && pod.controlled == controlled);
        let first = pods.next()?;
        let more = Some(pods.count()).filter(|more| *more > 0).map(|more| format!(" and {more} more"));
        Some(format!("{}/{}{}", first.namespace, first.name, more.unwrap_or_default()))
    };
    // The kubelet marks all pods as ended when the machine shuts down.
    let lost = named(false).map(|pods| format!("no controller would start the pod {pods} again"));
    lost.or_else(|| {
        Some(format!("Kubernetes refuses to evict the pod {} (see kubectl get pdb -A)", named(true)?))
    })
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LeaseObject {
    metadata: LeaseMetadata,
    #[serde(default)]
    spec: LeaseSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LeaseMetadata {
    resource_version: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct LeaseSpec {
    holder_identity: Option<String>,
    renew_time: Option<String>,
    lease_transitions: Option<u64>,
}

impl KubeApi<'_> {
    pub(crate) async fn put(
        &self,
        write: WriteMode,
        path: &str,
        body: &Value,
        what: &str,
    ) -> Result<(), KubeError> {
        let answer = self.write(write, path, body.to_string().into_bytes(), 1024 * 1024).await?;
        if matches!(answer.status, 200..=202) { Ok(()) } else { Err(refused(what, &answer)) }
    }

    /// Reads a Lease of Muster's. Absent only when the API reports that there is none.
    pub async fn lease(&self, name: &str) -> Known<LeaseSeen> {
        let what = format!("the Lease kube-system/{name}");
        let object: LeaseObject = try_yes!(self.find(&format!("{LEASES}/{name}"), 256 * 1024, what).await);
        Known::Yes(LeaseSeen {
            holder: object.spec.holder_identity.unwrap_or_default(),
            renewed: object.spec.renew_time.unwrap_or_default(),
            transitions: object.spec.lease_transitions.unwrap_or_default(),
            version: object.metadata.resource_version,
        })
    }

    /// Creates the Lease, or overwrites the version that was read. `now` is the wall clock as Kubernetes
    /// prints it, and is never compared with another machine's. A Lease without a holder is free at once.
    ///
    /// # Errors
    /// When another client was faster (409), or when it is not known whether it was written.
    pub async fn write_lease(
        &self,
        name: &str,
        over: Option<&LeaseSeen>,
        holder: &str,
        now: &str,
        lasts: Duration,
    ) -> Result<(), KubeError> {
        let mut metadata = json!({ "name": name, "namespace": "kube-system" });
        let mut transitions = 0;
        if let Some(seen) = over {
            metadata["resourceVersion"] = json!(seen.version);
            transitions = seen.transitions + u64::from(seen.holder != holder);
        }
        let body = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata,
            "spec": {
                "holderIdentity": holder, "renewTime": now, "leaseTransitions": transitions,
                "leaseDurationSeconds": lasts.as_secs(),
            }
        });
        let what = format!("the Lease kube-system/{name}");
        match over {
            None => self.put(WriteMode::Create, LEASES, &body, &what).await,
            Some(_) => self.put(WriteMode::Replace, &format!("{LEASES}/{name}"), &body, &what).await,
        }
    }

    /// The uid of the Secret with a node's password; absent only when the API reports that there is none. Its
    /// content is not read.
    pub async fn node_password(&self, node: &str) -> Known<String> {
        #[derive(Deserialize)]
        struct Secret {
            metadata: Metadata,
        }
        #[derive(Deserialize)]
        struct Metadata {
            uid: String,
        }
        let what = format!("the password of node {node}");
        self.find::<Secret>(&password_path(node), 256 * 1024, what).await.map(|secret| secret.metadata.uid)
    }

    /// Deletes the Secret with a node's password, if it still is the one with this uid: the next machine of
    /// that name sets its own. True when it was there.
    ///
    /// # Errors
    /// When the API refused (409: it is another one now), or when it is not known whether it accepted the
    /// request.
    pub async fn delete_node_password(&self, node: &str, uid: &str) -> Result<bool, KubeError> {
        self.delete(&password_path(node), uid, &format!("the deletion of the password of node {node}")).await
    }

    /// Merges fields into a Node; with a uid only if it still is that one.
    pub async fn merge_node(
        &self,
        name: &str,
        mut fields: Value,
        uid: Option<&str>,
    ) -> Result<(), KubeError> {
        if let Some(uid) = uid {
            // The API refuses a patch that would change the uid.
            fields["metadata"]["uid"] = json!(uid);
        }
        let what = format!("the change of node {name}");
        self.put(WriteMode::Merge, &format!("/api/v1/nodes/{name}"), &fields, &what).await
    }

    /// Adds or removes the out-of-service taint, together with Muster's mark. Others write the list of taints
    /// too, so the write names the version that was read.
    pub async fn tell_gone(&self, name: &str, uid: &str, gone: bool) -> Result<(), KubeError> {
        self.edit_node(name, uid, |node| told_gone(node, gone)).await
    }

    /// Takes Muster's order and Muster's cordon off a Node.
    pub async fn uncordon(&self, name: &str, uid: &str) -> Result<(), KubeError> {
        self.edit_node(name, uid, uncordoned).await
    }

    /// Patches a Node according to its present content.
    pub async fn edit_node(
        &self,
        name: &str,
        uid: &str,
        patch: impl FnOnce(&Value) -> Value,
    ) -> Result<(), KubeError> {
        let node: Value =
            self.read(&format!("/api/v1/nodes/{name}"), 1024 * 1024, &format!("node {name}")).await?;
        self.merge_node(name, patch(&node), Some(uid)).await
    }

    /// The pods on a machine that can be moved: not those of DaemonSets, not those that the kubelet itself
    /// runs from files, and not those that have ended.
    pub async fn movable_pods(&self, node: &str) -> Result<Vec<Pod>, KubeError> {
        let what = format!("the pods of node {node}");
        let select = url_encoded(&format!("spec.nodeName={node}"));
        self.read_with(&format!("/api/v1/pods?fieldSelector={select}"), PODS_BYTES, &what, movable).await
    }

    /// Requests the eviction of a pod. True if it is terminating or gone, false if a disruption budget blocks
    /// it (429).
    pub async fn evict(&self, pod: &Pod) -> Result<bool, KubeError> {
        let path = format!("/api/v1/namespaces/{}/pods/{}/eviction", pod.namespace, pod.name);
        let body = json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": { "name": pod.name, "namespace": pod.namespace }
        });
        let answer = self.write(WriteMode::Create, &path, body.to_string().into_bytes(), 256 * 1024).await?;
        match answer.status {
            200..=202 => Ok(true),
            404 if says_not_found(&answer.body) => Ok(true),
            429 => Ok(false),
            _ => Err(refused(&format!("the eviction of {}/{}", pod.namespace, pod.name), &answer)),
        }
    }

    /// As [`Self::drain`], but if the machine has a pod without a controller, nothing is cordoned or evicted.
    pub async fn drain_unless_lost(
        &self,
        node: &str,
        uid: &str,
        at_most: Duration,
    ) -> Result<Vec<Pod>, KubeError> {
        let pods = self.movable_pods(node).await?;
        if pods.iter().any(|pod| !pod.controlled && !pod.terminating) {
            return Ok(pods);
        }
        self.drain(node, uid, false, at_most).await
    }

    /// Keeps new pods away from a machine and moves its own away, for at most this long. Returns the pods
    /// that remain. Pods without a controller are evicted only from a machine that `ends` as a member: the
    /// eviction deletes them, and no other machine starts them again.
    pub async fn drain(
        &self,
        node: &str,
        uid: &str,
        ends: bool,
        at_most: Duration,
    ) -> Result<Vec<Pod>, KubeError> {
        self.edit_node(node, uid, cordoned).await?;
        let end = tokio::time::Instant::now() + at_most;
        // Even without any time, only a refused eviction may leave a pod running.
        let mut was_asked = false;
        loop {
            let left = self.movable_pods(node).await?;
            let moves = |pod: &&Pod| pod.controlled || ends;
            if !left.iter().any(|pod| moves(&pod)) || was_asked && tokio::time::Instant::now() >= end {
                return Ok(left);
            }
            was_asked = true;
            for pod in left.iter().filter(moves) {
                if let Err(error) = self.evict(pod).await {
                    tracing::warn!(error = %chain(&error), "a pod was not moved; tried again");
                }
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

/// The label records who cordoned the Node first.
fn cordoned(node: &Value) -> Value {
    let before = node["metadata"]["labels"][CORDONED].as_str().unwrap_or("operator");
    let by = if node["spec"]["unschedulable"] == true { before } else { "muster" };
    json!({ "spec": { "unschedulable": true }, "metadata": { "labels": { CORDONED: by } } })
}

/// An operator's cordon stays.
fn uncordoned(node: &Value) -> Value {
    let mut patch = json!({ "metadata": { "labels": { ORDER: null, CORDONED: null } } });
    if node["metadata"]["labels"][CORDONED] == "muster" {
        patch["spec"] = json!({ "unschedulable": null });
    }
    patch
}

/// The patch for a Node whose machine is permanently gone, or is back.
fn told_gone(node: &Value, gone: bool) -> Value {
    let others = node["spec"]["taints"].as_array().into_iter().flatten();
    let mut taints: Vec<Value> = others.filter(|taint| taint["key"] != OUT_OF_SERVICE).cloned().collect();
    if gone {
        taints.push(json!({ "key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute" }));
    }
    json!({
        "metadata": {
            "resourceVersion": node["metadata"]["resourceVersion"],
            "labels": { DESTROYED: gone.then_some("true") },
        },
        "spec": { "taints": taints }
    })
}

/// The owners of a pod.
fn owners(pod: &Value) -> impl Iterator<Item = &Value> {
    pod["metadata"]["ownerReferences"].as_array().into_iter().flatten()
}

fn movable(body: &[u8]) -> Result<Vec<Pod>, serde_json::Error> {
    let list: Value = serde_json::from_slice(body)?;
    let moves = |pod: &&Value| {
        let meta = &pod["metadata"];
        let daemon = owners(pod).any(|owner| owner["kind"] == "DaemonSet");
        let mirror = !meta["annotations"]["kubernetes.io/config.mirror"].is_null();
        let ended = matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        // A kubelet ends an evicted pod first, and deletes it without grace once its volumes are free.
        let is_torn_down = meta["deletionGracePeriodSeconds"].as_u64().is_some_and(|seconds| seconds > 0);
        !(daemon || mirror || ended && !is_torn_down)
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let pods = list["items"].as_array().into_iter().flatten().filter(moves);
    Ok(pods
        .map(|pod| Pod {
            namespace: text(&pod["metadata"]["namespace"]),
            name: text(&pod["metadata"]["name"]),
            controlled: owners(pod).any(|owner| owner["controller"] == true),
            terminating: !pod["metadata"]["deletionTimestamp"].is_null(),
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_taints_of_others_stay_when_a_machine_is_gone_and_when_it_is_back() {
        let unreachable = json!({ "key": "node.kubernetes.io/unreachable", "effect": "NoExecute" });
        let node = json!({ "metadata": { "resourceVersion": "7" }, "spec": { "taints": [unreachable] } });
        let gone = told_gone(&node, true);
        assert_eq!(gone["metadata"], json!({ "resourceVersion": "7", "labels": { DESTROYED: "true" } }));
        let keys = |fields: &Value| {
            let taints = fields["spec"]["taints"].as_array().unwrap().iter();
            taints.map(|taint| taint["key"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(keys(&gone), ["node.kubernetes.io/unreachable", OUT_OF_SERVICE]);
        let again = json!({ "metadata": { "resourceVersion": "8" }, "spec": gone["spec"] });
        assert_eq!(keys(&told_gone(&again, true)).len(), 2, "told twice, and there once");
        let back = told_gone(&again, false);
        assert_eq!(
            (keys(&back), &back["metadata"]["labels"][DESTROYED]),
            (vec!["node.kubernetes.io/unreachable".to_owned()], &Value::Null)
        );
    }

    #[test]
    fn pods_of_daemon_sets_files_and_the_past_stay() {
        let pod = |name: &str, more: Value| {
            let mut pod =
                json!({"metadata": {"name": name, "namespace": "n"}, "status": {"phase": "Running"}});
            for (key, value) in more.as_object().into_iter().flatten() {
                pod["metadata"][key] = value.clone();
            }
            pod
        };
        let mut done = pod("done", json!({}));
        done["status"]["phase"] = json!("Succeeded");
        let list = json!({"items": [
            pod("web", json!({"ownerReferences": [{"kind": "ReplicaSet", "controller": true}]})),
            pod("bare", json!({})),
            pod("daemon", json!({"ownerReferences": [{"kind": "DaemonSet"}]})),
            pod("file", json!({"annotations": {"kubernetes.io/config.mirror": "x"}})),
            done,
        ]});
        let names: Vec<String> =
            movable(list.to_string().as_bytes()).unwrap().into_iter().map(|pod| pod.name).collect();
        assert_eq!(names, ["web", "bare"]);
        let stays = |pod: &Pod| !pod.controlled;
        let list = movable(list.to_string().as_bytes()).unwrap();
        assert_eq!(list.iter().filter(|pod| stays(pod)).count(), 1, "an eviction would delete it for good");
    }

    #[test]
    fn an_evicted_pod_counts_until_its_kubelet_lets_go_of_it() {
        let count = |grace: u32| {
            let meta =
                json!({ "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace });
            let list = json!({ "items": [{ "metadata": meta, "status": { "phase": "Failed" } }] });
            movable(list.to_string().as_bytes()).unwrap().len()
        };
        assert_eq!((count(30), count(0)), (1, 0));
    }

    #[test]
    fn a_pod_holds_a_reboot_until_it_terminates() {
        let pod = |name: &str, controlled, terminating| Pod {
            namespace: "n".into(),
            name: name.into(),
            controlled,
            terminating,
        };
        assert_eq!(holds_reboot(&[pod("slow", true, true), pod("deleted", false, true)]), None);
        let refused = [pod("db-0", true, false), pod("db-1", true, false)];
        assert!(holds_reboot(&refused).unwrap().contains("refuses to evict the pod n/db-0 and 1 more"));
        let lost = [pod("web", true, false), pod("bare", false, false)];
        assert_eq!(holds_reboot(&lost).unwrap(), "no controller would start the pod n/bare again");
    }
}
