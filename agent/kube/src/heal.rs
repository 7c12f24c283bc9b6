//! The Kubernetes calls with which Muster repairs the cluster after a machine has failed: the Lease that elects
//! the one server that does so, and the labels, taints and conditions that this server writes on Nodes. Other
//! calls read kubelets' Leases, check a Node for volumes, and delete k3s's node passwords.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_core::k3s::lease::LeaseSeen;
use muster_core::types::labels::{CORDONED, DESTROYED, ORDER, OUT_OF_SERVICE};
use muster_core::types::{Known, try_yes};
use muster_sys::edge::http::WriteMode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::node::{Node, Taint};
use super::objects::pod::{Pod, PodVolume};
use super::objects::{List, Object, none_if_empty};
use super::{KubeApi, KubeError, KubeReader, NodeInfo, refused};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

/// Path of the Secret in which k3s keeps the hash of a node's password.
fn password_path(node: &str) -> String {
    format!("/api/v1/namespaces/kube-system/secrets/{}.node-password.k3s", node.to_lowercase())
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct LeaseSpec {
    #[serde(deserialize_with = "none_if_empty")]
    holder_identity: Option<String>,
    renew_time: Option<String>,
    lease_transitions: Option<u64>,
}

impl KubeReader<'_> {
    /// Reads a Lease of Muster's. Absent only when the API reports that there is none.
    pub async fn lease(&self, name: &str) -> Known<LeaseSeen> {
        let what = format!("the Lease kube-system/{name}");
        let object: Object<LeaseSpec> =
            try_yes!(self.find(&format!("{LEASES}/{name}"), 256 * 1024, what).await);
        Known::Yes(LeaseSeen {
            holder: object.spec.holder_identity,
            renewed: object.spec.renew_time,
            transitions: object.spec.lease_transitions.unwrap_or_default(),
            version: object.metadata.resource_version,
        })
    }

    /// The uid of the Secret with a node's password; absent only when the API reports that there is none. Its
    /// content is not read.
    pub async fn node_password(&self, node: &str) -> Known<String> {
        let what = format!("the password of node {node}");
        self.find::<Object>(&password_path(node), 256 * 1024, what).await.map(|secret| secret.metadata.uid)
    }

    /// The version of each kubelet's Lease, by the name of its Node.
    pub async fn list_kubelet_leases(&self) -> Result<BTreeMap<String, String>, KubeError> {
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
        let list: List<Object> = self.read(path, 16 * 1024 * 1024, "the kubelets' Leases").await?;
        Ok(list.items.into_iter().map(|item| (item.metadata.name, item.metadata.resource_version)).collect())
    }

    /// Whether a volume is attached to a Node, or one of its pods uses one. True if the pods cannot be read.
    pub async fn may_hold_volumes(&self, node: &NodeInfo) -> bool {
        if node.has_attached_volumes {
            return true;
        }
        // The pods of an out-of-service Node do not count, because Kubernetes is already force-deleting them.
        !node.is_out_of_service() && self.has_pod_with_volume(&node.name).await.unwrap_or(true)
    }

    /// Whether a pod on the Node uses shared storage. Some, such as NFS, does not show as an attached volume.
    async fn has_pod_with_volume(&self, node: &str) -> Result<bool, KubeError> {
        Ok(self.list_pods_on(node).await?.iter().any(uses_storage))
    }
}

impl KubeApi<'_> {
    pub async fn put(&self, write: WriteMode, path: &str, body: &Value, what: &str) -> Result<(), KubeError> {
        let answer = self.write(write, path, body.to_string().into_bytes(), 1024 * 1024).await?;
        if matches!(answer.status, 200..=202) { Ok(()) } else { Err(refused(what, &answer)) }
    }

    /// Creates the Lease, or overwrites the version `previous`. `now` is the wall clock in Kubernetes's format, and is
    /// never compared with another machine's. An empty `holder` releases the Lease at once.
    ///
    /// # Errors
    /// When another client was faster (409), or when it is not known whether it was written.
    pub async fn write_lease(
        &self,
        name: &str,
        previous: Option<&LeaseSeen>,
        holder: &str,
        now: &str,
        duration: Duration,
    ) -> Result<(), KubeError> {
        let mut metadata = json!({ "name": name, "namespace": "kube-system" });
        let mut transitions = 0;
        if let Some(seen) = previous {
            metadata["resourceVersion"] = json!(seen.version);
            transitions = if seen.is_held_by(holder) { seen.transitions } else { seen.transitions + 1 };
        }
        let body = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata,
            "spec": {
                "holderIdentity": holder, "renewTime": now, "leaseTransitions": transitions,
                "leaseDurationSeconds": duration.as_secs(),
            }
        });
        let what = format!("the Lease kube-system/{name}");
        match previous {
            None => self.put(WriteMode::Create, LEASES, &body, &what).await,
            Some(_) => self.put(WriteMode::Replace, &format!("{LEASES}/{name}"), &body, &what).await,
        }
    }

    /// Deletes the Secret with a node's password if it still has this uid, so that the next machine of that name can
    /// set its own password. Returns whether the Secret existed.
    ///
    /// # Errors
    /// When the API refused (409: the Secret has another uid now), or when the outcome is unknown.
    pub async fn delete_node_password(&self, node: &str, uid: &str) -> Result<bool, KubeError> {
        self.delete(&password_path(node), uid, &format!("the deletion of the password of node {node}")).await
    }

    /// Applies a merge patch to a Node. With a `uid`, it fails if another Node has taken the name.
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

    /// Writes the condition that Kubernetes's node controller writes when a kubelet has been silent for too long.
    pub async fn mark_silent(&self, name: &str, uid: &str, now: &str) -> Result<(), KubeError> {
        let condition = json!({
            "type": "Ready",
            "status": "Unknown",
            "reason": "NodeStatusUnknown",
            "message": "Muster: the cloud has terminated this machine.",
            "lastTransitionTime": now,
        });
        let patch = json!({ "metadata": { "uid": uid }, "status": { "conditions": [condition] } });

        let path = format!("/api/v1/nodes/{name}/status");
        self.put(WriteMode::StrategicMerge, &path, &patch, &format!("the status of node {name}")).await
    }

    /// Adds (if the machine is `gone`) or removes the out-of-service taint and Muster's label `DESTROYED`. It fails if
    /// the Node changes meanwhile, because others write the list of taints too.
    pub async fn set_out_of_service(&self, name: &str, uid: &str, gone: bool) -> Result<(), KubeError> {
        self.edit_node(name, uid, |node| build_out_of_service_patch(node, gone)).await
    }

    /// Removes Muster's cordon from a Node, and the label with Muster's order (its instruction to that machine).
    pub async fn uncordon(&self, name: &str, uid: &str) -> Result<(), KubeError> {
        self.edit_node(name, uid, build_uncordon_patch).await
    }

    /// Patches a Node according to its present content.
    pub async fn edit_node(
        &self,
        name: &str,
        uid: &str,
        patch: impl FnOnce(&Node) -> Value,
    ) -> Result<(), KubeError> {
        let node: Node =
            self.read(&format!("/api/v1/nodes/{name}"), 1024 * 1024, &format!("node {name}")).await?;
        self.merge_node(name, patch(&node), Some(uid)).await
    }
}

fn uses_storage(pod: &Pod) -> bool {
    /// The kinds of volumes to which no pod on another machine can write.
    const UNSHARED_KINDS: [&str; 7] =
        ["configMap", "secret", "projected", "downwardAPI", "emptyDir", "hostPath", "image"];

    let is_unshared =
        |volume: &PodVolume| UNSHARED_KINDS.iter().any(|kind| volume.other_fields.contains_key(*kind));
    !pod.spec.volumes.iter().all(is_unshared)
}

/// The patch that removes Muster's order and cordon. An operator's cordon stays.
fn build_uncordon_patch(node: &Node) -> Value {
    let mut patch = json!({ "metadata": { "labels": { ORDER: null, CORDONED: null } } });
    if node.metadata.label(CORDONED) == Some("muster") {
        patch["spec"] = json!({ "unschedulable": null });
    }
    patch
}

/// The patch for a Node whose machine is permanently gone, or is back.
fn build_out_of_service_patch(node: &Node, gone: bool) -> Value {
    let mut taints = node.spec.taints.clone();
    taints.retain(|taint| taint.key != OUT_OF_SERVICE);
    if gone {
        taints.push(Taint::new(OUT_OF_SERVICE, Some("nodeshutdown"), "NoExecute"));
    }
    json!({
        "metadata": {
            "resourceVersion": node.metadata.resource_version,
            "labels": { DESTROYED: gone.then_some("true") },
        },
        "spec": { "taints": taints }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::testing::stored;

    #[test]
    fn the_taints_of_others_stay_when_a_machine_is_gone_and_when_it_is_back() {
        let unreachable = json!({ "key": "node.kubernetes.io/unreachable", "effect": "NoExecute" });
        let node = json!({ "metadata": { "resourceVersion": "7" }, "spec": { "taints": [unreachable] } });
        let gone = build_out_of_service_patch(&stored(node), true);
        assert_eq!(gone["metadata"], json!({ "resourceVersion": "7", "labels": { DESTROYED: "true" } }));
        let keys = |fields: &Value| {
            let taints = fields["spec"]["taints"].as_array().unwrap().iter();
            taints.map(|taint| taint["key"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(keys(&gone), ["node.kubernetes.io/unreachable", OUT_OF_SERVICE]);
        let again = stored(json!({ "metadata": { "resourceVersion": "8" }, "spec": gone["spec"] }));
        assert_eq!(keys(&build_out_of_service_patch(&again, true)).len(), 2, "told twice, and there once");
        let back = build_out_of_service_patch(&again, false);
        assert_eq!(
            (keys(&back), &back["metadata"]["labels"][DESTROYED]),
            (vec!["node.kubernetes.io/unreachable".to_owned()], &Value::Null)
        );
    }
}
