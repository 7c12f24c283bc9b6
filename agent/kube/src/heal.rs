//! The Kubernetes calls with which Muster repairs the cluster after a machine has failed: the Lease that elects
//! the one server that does so, and the labels, taints and conditions that this server writes on Nodes. Other
//! calls read kubelets' Leases, check a Node for volumes, and delete k3s's node passwords.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Volume};
use muster_core::k3s::lease::LeaseSeen;
use muster_core::types::labels::{CORDONED, DESTROYED, ORDER, OUT_OF_SERVICE};
use muster_core::types::{Known, try_yes};
use serde_json::{Value, json};

use crate::NodeInfo;
use crate::objects::pod::Pod;
use crate::objects::taint::Taint;
use crate::prelude::*;
use crate::secrets::system_secrets;

/// The name of the Secret in which k3s keeps the hash of a node's password.
fn name_password(node: &str) -> String {
    format!("{}.node-password.k3s", node.to_lowercase())
}

/// Each kubelet renews the Lease with the name of its Node.
pub fn kubelet_leases() -> Collection<Lease> {
    Collection::within("kube-node-lease")
}

impl KubeReader<'_> {
    /// Reads a Lease of Muster's. Absent only when the API reports that there is none.
    pub async fn lease(&self, name: &str) -> Known<LeaseSeen> {
        let lease = try_yes!(self.find(&Collection::<Lease>::in_system(), name).await);
        let spec = lease.spec.unwrap_or_default();
        Known::Yes(LeaseSeen {
            holder: spec.holder_identity.filter(|holder| !holder.is_empty()),
            renewed: spec.renew_time.map(|time| time.0.to_string()),
            transitions: spec.lease_transitions.and_then(|count| count.try_into().ok()).unwrap_or_default(),
            version: lease.metadata.version().to_owned(),
        })
    }

    /// The uid of the Secret with a node's password; absent only when the API reports that there is none. Its
    /// content is not read.
    pub async fn node_password(&self, node: &str) -> Known<String> {
        self.find(&system_secrets(), &name_password(node))
            .await
            .map(|secret| secret.metadata.uid().to_owned())
    }

    /// The version of each kubelet's Lease, by the name of its Node.
    pub async fn list_kubelet_leases(&self) -> Result<BTreeMap<String, String>, KubeError> {
        let to_version = |lease: Lease| lease.metadata.name.zip(lease.metadata.resource_version);
        Ok(self
            .list_reduced(&kubelet_leases(), &ListParams::default(), to_version)
            .await?
            .into_iter()
            .collect())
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
        let leases = Collection::<Lease>::in_system();
        match previous {
            None => self.create(&leases, &body).await,
            Some(_) => self.replace(&leases, name, &body).await,
        }
    }

    /// Deletes the Secret with a node's password if it still has this uid, so that the next machine of that name can
    /// set its own password. Returns whether the Secret existed.
    ///
    /// # Errors
    /// When the API refused (409: the Secret has another uid now), or when the outcome is unknown.
    pub async fn delete_node_password(&self, node: &str, uid: &str) -> Result<bool, KubeError> {
        self.delete(&system_secrets(), &name_password(node), DeleteIf::HasUid(uid)).await
    }

    /// Creates an Event in the namespace `default`, where Kubernetes keeps those about Nodes.
    pub async fn create_node_event(&self, event: &Value) -> Result<(), KubeError> {
        self.create(&Collection::<Event>::within("default"), event).await
    }

    /// Applies a strategic merge patch to a Node's status, which keeps the conditions that it does not name.
    pub async fn patch_node_conditions(&self, name: &str, patch: &Value) -> Result<(), KubeError> {
        self.patch_status(&NodeInfo::collection(), name, Patch::Strategic(patch)).await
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
        self.patch_node_conditions(name, &patch).await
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
        patch: impl FnOnce(&NodeInfo) -> Value,
    ) -> Result<(), KubeError> {
        let node = self.get(&NodeInfo::collection(), name).await?;
        self.merge_node(name, patch(&node), Some(uid)).await
    }
}

fn uses_storage(pod: &Pod) -> bool {
    // No pod on another machine can write to volumes of these kinds.
    let is_unshared = |volume: &Volume| {
        volume.config_map.is_some()
            || volume.secret.is_some()
            || volume.projected.is_some()
            || volume.downward_api.is_some()
            || volume.empty_dir.is_some()
            || volume.host_path.is_some()
            || volume.image.is_some()
    };
    !pod.list_volumes().all(is_unshared)
}

/// The patch that removes Muster's order and cordon. An operator's cordon stays.
fn build_uncordon_patch(node: &NodeInfo) -> Value {
    let mut patch = json!({ "metadata": { "labels": { ORDER: null, CORDONED: null } } });
    if node.label(CORDONED) == Some("muster") {
        patch["spec"] = json!({ "unschedulable": null });
    }
    patch
}

/// The patch for a Node whose machine is permanently gone, or is back.
fn build_out_of_service_patch(node: &NodeInfo, gone: bool) -> Value {
    let mut taints = node.taints.clone();
    taints.retain(|taint| taint.key != OUT_OF_SERVICE);
    if gone {
        taints.push(Taint::new(OUT_OF_SERVICE, Some("nodeshutdown"), "NoExecute"));
    }
    json!({
        "metadata": {
            "resourceVersion": node.resource_version,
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
