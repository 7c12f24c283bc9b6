//! Replaces an expendable claim by an empty one.

use anyhow::Context;
use muster_core::types::labels::REPLACEMENT;
use muster_kube::local_volumes::volumes;
use muster_kube::objects::Object as _;
use muster_kube::objects::pod::Pod;
use muster_kube::objects::volume::{Volume, VolumeClaim};
use muster_kube::prelude::*;
use serde_json::{Value, json};

use super::mounts::list_claim_users;

/// Whether Muster has deleted this claim, and has failed or crashed before it deleted the pods that hold it.
pub(super) async fn is_half_freed(
    api: &KubeReader<'_>,
    claim: &VolumeClaim,
    volumes: &[Volume],
) -> Result<bool, KubeError> {
    if !claim.metadata.is_deleted() {
        return Ok(false);
    }
    let freed_volume = volumes
        .iter()
        .find(|volume| volume.is_bound_to(claim) && volume.metadata.annotation(REPLACEMENT).is_some());
    let Some((namespace, name)) = freed_volume.and_then(Volume::claim) else { return Ok(false) };

    Ok(list_waiting_pods(api, namespace, name).await?.iter().any(|pod| !pod.metadata.is_deleted()))
}

/// The scheduled pods that use the claim, and that a controller would recreate.
pub(super) async fn list_waiting_pods(
    api: &KubeReader<'_>,
    namespace: &str,
    claim: &str,
) -> Result<Vec<Pod>, KubeError> {
    let mut pods = list_claim_users(api, namespace, claim).await?;
    pods.retain(|pod| is_replaceable_user(pod, claim));
    Ok(pods)
}

/// Deletes the pods that use a claim, because a deleted claim stays while a scheduled pod refers to it.
async fn delete_waiting_pods(api: &KubeApi<'_>, namespace: &str, claim: &str) -> Result<(), KubeError> {
    let pods = Collection::<Pod>::within(namespace);
    for pod in list_waiting_pods(api, namespace, claim).await? {
        api.delete(&pods, pod.metadata.name(), DeleteIf::HasUid(pod.metadata.uid())).await?;
    }
    Ok(())
}

/// Takes the next step in replacing a volume's claim by an unbound one. Kubernetes cannot unbind a claim.
pub async fn free_claim(api: &KubeApi<'_>, volume_name: &str) -> anyhow::Result<()> {
    let volume = api.get(&volumes(), volume_name).await?;
    let is_same_volume = DeleteIf::HasUid(volume.metadata.uid());
    let (namespace, name) = volume.claim().context("the volume names no claim")?;
    // Read raw JSON, because the new claim must also get the fields that Muster does not know.
    let claims = Collection::<VolumeClaim>::within(namespace).read_as::<Value>();

    let raw_claim = api.find(&claims, name).await.into_result()?;
    let claim = raw_claim.as_ref().map(|raw| VolumeClaim::parse(raw.to_string().as_bytes())).transpose();
    let claim = claim.context("the claim cannot be read")?;
    match claim.zip(raw_claim) {
        // The old claim still exists, so delete it.
        Some((claim, raw_claim)) if volume.is_bound_to(&claim) => {
            // Save the new claim on the volume. Without `Retain`, a provisioner would delete the volume, and the
            // saved claim with it, as soon as the old claim is gone.
            let patch = json!({
                "metadata": { "annotations": { REPLACEMENT: unbind(&raw_claim).to_string() } },
                "spec": { "persistentVolumeReclaimPolicy": "Retain" },
            });
            api.merge(&volumes(), volume_name, &patch).await?;
            api.delete(&claims, name, DeleteIf::HasUid(claim.metadata.uid())).await?;
            delete_waiting_pods(api, namespace, name).await?;
        }
        // The old claim is gone, so create its replacement.
        None => {
            let copy =
                volume.metadata.annotation(REPLACEMENT).context("the volume has no copy of its claim")?;
            let claim = serde_json::from_str(copy)?;
            match api.create(&claims, &claim).await {
                // Its namespace was deleted, or its StatefulSet was faster.
                Ok(()) | Err(KubeError::Status { status: 404 | 409, .. }) => {}
                Err(error) => return Err(error.into()),
            }
            api.delete(&volumes(), volume_name, is_same_volume).await?;
        }
        // A new claim exists already, so only the old volume is left to delete.
        Some(_) => {
            api.delete(&volumes(), volume_name, is_same_volume).await?;
        }
    }
    Ok(())
}

/// Whether a pod on a Node names the claim, and has a controller that starts it again.
fn is_replaceable_user(pod: &Pod, claim: &str) -> bool {
    pod.node_name().is_some() && pod.metadata.has_controller() && pod.list_claims().any(|name| name == claim)
}

/// A copy of a claim without everything that ties it to its volume and its machine.
fn unbind(claim: &Value) -> Value {
    const BINDING_PREFIXES: [&str; 3] =
        ["pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/storage-provisioner"];

    let mut copy = json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": claim["spec"] });
    for field in ["name", "namespace", "labels", "annotations", "ownerReferences"] {
        copy["metadata"][field] = claim["metadata"][field].clone();
    }

    if let Some(annotations) = copy["metadata"]["annotations"].as_object_mut() {
        annotations.retain(|key, _| !BINDING_PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
    }
    if let Some(spec) = copy["spec"].as_object_mut() {
        spec.remove("volumeName");
    }
    copy
}

#[cfg(test)]
mod tests {
    use muster_core::types::labels::EXPENDABLE;
    use muster_kube::objects::testing::stored;

    use super::*;

    #[test]
    fn a_freed_claim_ends_only_its_own_pods_that_a_controller_starts_again() {
        let is_deleted = |claim: &str, controller: bool| {
            let spec = json!({ "nodeName": "node4", "volumes": [{ "persistentVolumeClaim": { "claimName": claim } }] });
            let owner = json!({ "kind": "ReplicaSet", "name": "a", "controller": controller });
            let pod = json!({ "metadata": { "ownerReferences": [owner] }, "spec": spec });
            is_replaceable_user(&stored(pod), "data")
        };

        assert!(is_deleted("data", true));
        assert!(!is_deleted("data", false));
        assert!(!is_deleted("other", true));
    }

    #[test]
    fn the_copy_of_a_claim_keeps_a_class_in_the_old_style() {
        let annotations = json!({ "volume.beta.kubernetes.io/storage-class": "a" });
        let copy = unbind(&json!({ "metadata": { "annotations": annotations } }));

        assert_eq!(copy["metadata"]["annotations"], annotations);
    }

    #[test]
    fn the_copy_of_a_claim_is_tied_to_no_volume_and_no_machine() {
        let annotations = json!({ "volume.kubernetes.io/selected-node": "node4", EXPENDABLE: "true" });
        let metadata = json!({ "name": "data", "uid": "u1", "annotations": annotations });

        let copy =
            unbind(&json!({ "metadata": metadata, "spec": { "volumeName": "pv", "storageClassName": "a" } }));

        assert_eq!(copy["spec"], json!({ "storageClassName": "a" }));
        assert_eq!(copy["metadata"]["annotations"], json!({ EXPENDABLE: "true" }));
        assert!(copy["metadata"]["uid"].is_null());
    }
}
