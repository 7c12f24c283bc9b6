//! Replaces a local volume by one of the same name, because its node affinity and its `hostPath` cannot change. That
//! is done for `muster rebind`, and before a Node is deleted.
//!
//! **A provisioner deletes the data of a released volume with the policy `Delete`.** So the volume is saved in a
//! ConfigMap and set to `Retain` before it is deleted. After an interruption, the same steps are taken again.

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use muster_core::types::chain;
use muster_core::types::labels::REPLACEMENT;
use serde_json::{Value, json};

use super::{PROVISIONER, find_machine, list_pins, volumes};
use crate::objects::Object as _;
use crate::objects::volume::{Volume, VolumeClaim};
use crate::prelude::*;

/// The key of the ConfigMap's label, and of its annotation that names the claim.
pub const REBIND: &str = "muster.internal/rebind";
pub const RECLAIM_POLICY: &str = "persistentVolumeReclaimPolicy";

/// A claim with its volume, as they are before the first change.
pub struct Rebind {
    pub directory: String,
    pub old_node: String,
    /// As `old_node`, unless an interrupted attempt has already created the new volume.
    pub first_node: String,
    pub namespace: String,
    pub claim: String,
    pub claim_uid: String,
    pub volume_name: String,
    /// Raw JSON, so that no field is lost. It has the original reclaim policy, even after an interrupted attempt.
    pub volume: Value,
    /// `None` if an interrupted attempt has deleted the volume.
    volume_uid: Option<String>,
}

fn config_map_name(volume: &str) -> String {
    format!("muster-rebind-{volume}")
}

fn config_maps() -> Collection<ConfigMap> {
    Collection::in_system()
}

impl KubeReader<'_> {
    pub async fn plan_rebind(&self, namespace: &str, name: &str) -> anyhow::Result<Rebind> {
        let claim: Option<VolumeClaim> = self.get_opt(&Collection::within(namespace), name).await?;
        let claim = claim.filter(|claim| !claim.metadata.is_deleted()).with_context(|| {
            format!("there is no claim {namespace}/{name}, or it is being deleted. See: kubectl get pvc -A")
        })?;
        let volume_name = claim.volume_name().context("the claim has no volume yet")?.to_owned();

        let stored_volume: Option<Value> = self.get_opt(&volumes().read_as(), &volume_name).await?;
        let volume_exists = stored_volume.is_some();
        // An interrupted attempt leaves a saved copy. It may have deleted the volume, or set its policy to `Retain`.
        let saved = self.find_saved_volume(&volume_name).await?;
        let mut raw_volume =
            stored_volume.or(saved.clone()).with_context(|| format!("its volume {volume_name} is gone"))?;
        if let Some(saved) = &saved {
            raw_volume["spec"][RECLAIM_POLICY] = saved["spec"][RECLAIM_POLICY].clone();
        }

        let volume = Volume::parse(raw_volume.to_string().as_bytes()).context("its volume cannot be read")?;
        ensure!(volume.is_bound_to(&claim), "the volume {volume_name} is not bound to this claim");
        ensure!(
            volume.metadata.annotation(REPLACEMENT).is_none(),
            "the claim is expendable, and Muster is replacing it with an empty one"
        );
        let all_nodes = self.all_nodes().await?;
        let old_node = find_machine(&volume, &all_nodes).map(|machine| machine.name);
        let (Some(directory), Some(old_node)) = (volume.directory(), old_node) else {
            bail!("{volume_name} is not a local or hostPath volume of one node");
        };

        let saved = saved.and_then(|saved| Volume::parse(saved.to_string().as_bytes()).ok());
        let first_machine = saved.and_then(|saved| find_machine(&saved, &all_nodes));

        Ok(Rebind {
            first_node: first_machine.map_or_else(|| old_node.clone(), |machine| machine.name),
            directory: directory.to_owned(),
            old_node,
            namespace: namespace.to_owned(),
            claim: name.to_owned(),
            claim_uid: claim.metadata.uid().to_owned(),
            volume_name,
            volume: raw_volume,
            volume_uid: volume_exists.then(|| volume.metadata.uid().to_owned()),
        })
    }

    async fn find_saved_volume(&self, volume: &str) -> anyhow::Result<Option<Value>> {
        let name = config_map_name(volume);
        let Some(saved) = self.get_opt(&config_maps(), &name).await? else { return Ok(None) };

        let text = saved.data.unwrap_or_default().remove("volume").unwrap_or_default();
        serde_json::from_str(&text)
            .map(Some)
            .with_context(|| format!("the ConfigMap kube-system/{name} cannot be read"))
    }
}

impl KubeApi<'_> {
    /// Makes the pods of a node's `hostPath` volumes wait for a missing directory, as those of `local` volumes do.
    /// Otherwise they would start on empty directories when another machine takes the node's name.
    ///
    /// This runs before the Node is deleted. A failure is only logged, because a dead server would otherwise stay in
    /// etcd. The servers report the affected claim later.
    pub(crate) async fn require_directories(&self, node: &str) {
        let volumes = match self.list_pinned_volumes().await {
            Ok(volumes) => volumes,
            Err(error) => return tracing::warn!(node, error = %chain(&error), "the volumes were not listed"),
        };
        for volume in &volumes {
            if let Err(error) = self.require_directory(volume, node).await {
                let name = volume.metadata.name();
                tracing::warn!(volume = name, "its pod may start on an empty directory: {error:#}");
            }
        }
    }

    async fn require_directory(&self, volume: &Volume, node: &str) -> anyhow::Result<()> {
        // Only provisioned volumes are changed, because an operator who creates one by hand has chosen its type.
        let is_from_local_path =
            volume.metadata.annotation(PROVISIONER).is_some_and(|name| name.contains("local-path"));
        let Some((namespace, claim)) = volume.claim() else { return Ok(()) };
        let is_on_node = list_pins(volume).any(|pin| pin.value == node);
        let needs_change =
            is_from_local_path && is_on_node && volume.creates_directory() && volume.is_bound();
        if !needs_change {
            return Ok(());
        }

        let plan = self.plan_rebind(namespace, claim).await?;
        self.save_volume(&plan).await?;
        self.delete_volume_and_keep_data(&plan).await?;
        self.create(&volumes(), &copy_volume(&plan.volume)).await?;
        self.delete_saved_volume(&plan).await
    }

    pub async fn delete_saved_volume(&self, plan: &Rebind) -> anyhow::Result<()> {
        let name = config_map_name(&plan.volume_name);
        if let Some(saved) = self.get_opt(&config_maps(), &name).await? {
            self.delete(&config_maps(), &name, DeleteIf::HasUid(saved.metadata.uid())).await?;
        }
        Ok(())
    }

    /// Saves the volume in a ConfigMap, and not on the claim, whose owner could edit it to mount any directory.
    pub async fn save_volume(&self, plan: &Rebind) -> Result<(), KubeError> {
        let name = config_map_name(&plan.volume_name);
        let claim = format!("{}/{}", plan.namespace, plan.claim);
        let saved = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": { "name": name, "labels": { REBIND: "true" }, "annotations": { REBIND: claim } },
            "data": { "volume": plan.volume.to_string() },
        });

        match self.create(&config_maps(), &saved).await {
            Err(KubeError::Status { status: 409, .. }) => self.merge(&config_maps(), &name, &saved).await,
            outcome => outcome,
        }
    }

    pub async fn delete_volume_and_keep_data(&self, plan: &Rebind) -> Result<(), KubeError> {
        let Some(uid) = &plan.volume_uid else { return Ok(()) };
        let name = &plan.volume_name;
        let retain = json!({ "metadata": { "uid": uid }, "spec": { RECLAIM_POLICY: "Retain" } });
        self.merge(&volumes(), name, &retain).await?;
        self.delete(&volumes(), name, DeleteIf::HasUid(uid)).await?;

        // Remove the finalizers, because they keep a volume for as long as it is bound.
        let release = json!({ "metadata": { "uid": uid, "finalizers": null } });
        match self.merge(&volumes(), name, &release).await {
            Err(KubeError::Status { status: 404, .. }) => Ok(()),
            outcome => outcome,
        }
    }
}

/// A copy of a volume that can be created anew. A `hostPath` in it requires its directory to exist.
pub fn copy_volume(old: &Value) -> Value {
    let mut volume = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "spec": old["spec"] });
    for field in ["name", "labels", "annotations", "ownerReferences"] {
        volume["metadata"][field] = old["metadata"][field].clone();
    }
    if let Some(host_path) = volume["spec"].get_mut("hostPath") {
        // Otherwise the kubelet would create an empty directory after the next loss.
        host_path["type"] = json!("Directory");
    }
    volume
}
