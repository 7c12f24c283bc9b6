//! Moves ("rebinds") a PersistentVolumeClaim to another node, to which an operator has copied the directory of its
//! local volume. Before a Node is deleted, similar steps change the type of its `hostPath` volumes to `Directory`,
//! so that no pod starts on an empty directory later. "Claim" in this file always means a PersistentVolumeClaim.
//!
//! The node affinity of a PersistentVolume cannot change, so the volume is replaced by one of the same name. The claim
//! is never touched: Kubernetes calls it `Lost` for a moment, and then binds it again. A "writer" is a pod that may
//! still write to the old directory.
//!
//! ```text
//! save the volume in a ConfigMap --> Retain --> delete it --> look for writers again --> create it with Retain
//!     --> wait until the claim is bound --> restore its reclaim policy
//!     --> tell the old node that its copy is stale --> delete the ConfigMap
//! ```
//!
//! **A provisioner deletes the data of a released volume with the policy `Delete`.** So a volume has that policy only
//! while it is bound to its claim, and is not being deleted. After an interruption, the same steps are taken again.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use muster_core::types::labels::INSTANCE;
use muster_core::types::{Known, NodeReady, brief, chain};
use muster_policies::local_volumes::rebind::{NodeState, OldNode};
use muster_policies::local_volumes::{InterruptedRebind, REPLACEMENT};
use muster_policies::stale_copies::{MOVED_VOLUMES, Moves, is_provisioned};
use muster_sys::edge::clock;
use muster_sys::edge::http::WriteMode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::mounts::{has_mounted, waits_for_directory};
use super::{ALL_NODES, HOSTNAME, LIST_BYTES, PROVISIONER, VOLUMES, find_machine, list_pins};
use crate::objects::volume::{Volume, VolumeClaim};
use crate::objects::{DataObject, List, Object};
use crate::{KubeApi, KubeError, KubeReader, NodeInfo};

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
/// The key of the ConfigMap's label, and of its annotation that names the claim.
const REBIND: &str = "muster.internal/rebind";
const RECLAIM_POLICY: &str = "persistentVolumeReclaimPolicy";
const SELECTED_NODE: &str = "local.path.provisioner/selected-node";
/// Kubernetes looks at a lost claim every 15 seconds.
const BINDING_TIMEOUT_SECONDS: u32 = 90;
/// A ConfigMap of this age belongs to no running command, so its rebind was interrupted.
const INTERRUPTED_AFTER_SECONDS: i64 = 120;

/// A claim with its volume, as they are before the first change.
pub struct Rebind {
    pub directory: String,
    pub old_node: String,
    /// As `old_node`, unless an interrupted attempt has already created the new volume.
    first_node: String,
    namespace: String,
    claim: String,
    claim_uid: String,
    volume_name: String,
    /// Raw JSON, so that no field is lost. It has the original reclaim policy, even after an interrupted attempt.
    volume: Value,
    /// `None` if an interrupted attempt has deleted the volume.
    volume_uid: Option<String>,
}

fn config_map_name(volume: &str) -> String {
    format!("muster-rebind-{volume}")
}

fn claim_path(namespace: &str, claim: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}")
}

impl KubeReader<'_> {
    pub(super) async fn list_interrupted_rebinds(&self) -> Result<Vec<InterruptedRebind>, KubeError> {
        let path = format!("{CONFIG_MAPS}?labelSelector={REBIND}");
        let saved: List<Object> = self.read(&path, LIST_BYTES, "the ConfigMaps").await?;
        let interrupted_before = clock::utc(clock::wall_seconds() - INTERRUPTED_AFTER_SECONDS);

        let mut interrupted = Vec::new();
        for Object { metadata, .. } in saved.items {
            if let Some(claim) = metadata.annotation(REBIND)
                && metadata.creation_timestamp.as_ref().is_some_and(|at| *at < interrupted_before)
            {
                interrupted
                    .push(InterruptedRebind { claim: brief(claim), config_map: brief(&metadata.name) });
            }
        }
        Ok(interrupted)
    }

    pub async fn plan_rebind(&self, namespace: &str, name: &str) -> anyhow::Result<Rebind> {
        let claim: Option<VolumeClaim> = self.find_object(&claim_path(namespace, name)).await?;
        let claim = claim.filter(|claim| !claim.metadata.is_deleted()).with_context(|| {
            format!("there is no claim {namespace}/{name}, or it is being deleted. See: kubectl get pvc -A")
        })?;
        let volume_name = claim.spec.volume_name.clone().context("the claim has no volume yet")?;

        let stored_volume: Option<Value> = self.find_object(&format!("{VOLUMES}/{volume_name}")).await?;
        let volume_exists = stored_volume.is_some();
        // An interrupted attempt leaves a saved copy. It may have deleted the volume, or set its policy to `Retain`.
        let saved = self.find_saved_volume(&volume_name).await?;
        let mut raw_volume =
            stored_volume.or(saved.clone()).with_context(|| format!("its volume {volume_name} is gone"))?;
        if let Some(saved) = &saved {
            raw_volume["spec"][RECLAIM_POLICY] = saved["spec"][RECLAIM_POLICY].clone();
        }

        let volume = Volume::deserialize(&raw_volume).context("its volume cannot be read")?;
        ensure!(volume.is_bound_to(&claim), "the volume {volume_name} is not bound to this claim");
        ensure!(
            volume.metadata.annotation(REPLACEMENT).is_none(),
            "the claim is expendable, and Muster is replacing it with an empty one"
        );
        let all_nodes = self.nodes(ALL_NODES).await?;
        let old_node = find_machine(&volume, &all_nodes).map(|machine| machine.name);
        let (Some(directory), Some(old_node)) = (volume.directory(), old_node) else {
            bail!("{volume_name} is not a local or hostPath volume of one node");
        };

        let saved = saved.and_then(|saved| Volume::deserialize(saved).ok());
        let first_machine = saved.and_then(|saved| find_machine(&saved, &all_nodes));

        Ok(Rebind {
            first_node: first_machine.map_or_else(|| old_node.clone(), |machine| machine.name),
            directory: directory.to_owned(),
            old_node,
            namespace: namespace.to_owned(),
            claim: name.to_owned(),
            claim_uid: claim.metadata.uid,
            volume_name,
            volume: raw_volume,
            volume_uid: volume_exists.then_some(volume.metadata.uid),
        })
    }

    async fn find_saved_volume(&self, volume: &str) -> anyhow::Result<Option<Value>> {
        let path = format!("{CONFIG_MAPS}/{}", config_map_name(volume));
        let Some(saved) = self.find_object::<DataObject>(&path).await? else { return Ok(None) };

        let text = saved.data.get("volume").map_or("", String::as_str);
        serde_json::from_str(text).map(Some).with_context(|| format!("{path} cannot be read"))
    }

    /// Fails if a pod on the old node may still write to the data. `live` names the machines whose Muster answers.
    pub async fn refuse_writers(&self, plan: &Rebind, target: &str, live: &[String]) -> anyhow::Result<()> {
        if plan.old_node == target {
            return Ok(());
        }
        let state = match self.node(&plan.old_node).await.into_result()? {
            None => NodeState::Deleted,
            Some(NodeInfo { ready: Known::Yes(NodeReady::Ready | NodeReady::NotReady), .. }) => {
                NodeState::Reporting
            }
            Some(node) if node.is_out_of_service() => NodeState::Destroyed,
            Some(_) => NodeState::Silent,
        };

        let failures = self.list_failed_mounts().await?;
        let mut pods = Vec::new();
        for pod in self.list_claim_users(&plan.namespace, &plan.claim).await? {
            if !pod.has_ended() && !waits_for_directory(&pod, &plan.volume_name, &failures) {
                pods.push(format!("{}/{}", plan.namespace, pod.metadata.name));
            }
        }

        let old =
            OldNode { name: &plan.old_node, state, muster_answers: live.contains(&plan.old_node), pods };
        match old.find_writer() {
            Some(refusal) => bail!(refusal),
            None => Ok(()),
        }
    }
}

impl KubeApi<'_> {
    /// Moves the claim. The caller must have found the directory on `target`, and called
    /// [`KubeReader::refuse_writers`].
    pub async fn rebind(&self, plan: &Rebind, target: &NodeInfo, live: &[String]) -> anyhow::Result<()> {
        // The volume may be moving back to a node that has not yet renamed its copy.
        self.edit_moves(&target.name, |moves| moves.0.retain(|directory, _| *directory != plan.directory))
            .await?;
        self.save_volume(plan).await?;
        self.delete_volume_and_keep_data(plan).await?;

        // No pod can start without the volume, but one may have started since the first check.
        self.refuse_writers(plan, &target.name, live).await?;
        self.delete_pods_awaiting_mount(plan).await?;
        self.put(WriteMode::Create, VOLUMES, &copy_for_node(&plan.volume, target), "the new volume").await?;

        self.await_binding(plan).await?;
        let policy = json!({ "spec": { RECLAIM_POLICY: plan.volume["spec"][RECLAIM_POLICY] } });
        let volume_path = format!("{VOLUMES}/{}", plan.volume_name);
        self.put(WriteMode::Merge, &volume_path, &policy, "the volume's reclaim policy").await?;

        if plan.first_node != target.name && is_provisioned(&plan.directory) {
            let add = |moves: &mut Moves| moves.0.extend([(plan.directory.clone(), clock::wall_seconds())]);
            self.edit_moves(&plan.first_node, add).await?;
        }
        self.delete_saved_volume(plan).await
    }

    /// Changes the list of the volumes that have left a Node, if it exists.
    async fn edit_moves(&self, node: &str, edit: impl Fn(&mut Moves)) -> anyhow::Result<()> {
        const ATTEMPTS: usize = 5;

        for _ in 0..ATTEMPTS {
            let Some(found) = self.node(node).await.into_result()? else { return Ok(()) };
            let before = Moves::of(&found.annotations);
            let mut moves = before.clone();
            edit(&mut moves);
            if moves == before {
                return Ok(());
            }

            let text = (!moves.0.is_empty()).then(|| json!(moves).to_string());
            let metadata =
                json!({ "resourceVersion": found.resource_version, "annotations": { MOVED_VOLUMES: text } });
            match self.merge_node(node, json!({ "metadata": metadata }), Some(&found.uid)).await {
                Err(KubeError::Status { status: 409, .. }) => {}
                result => return Ok(result?),
            }
        }
        bail!("the Node {node} keeps changing")
    }

    /// Makes the pods of a node's `hostPath` volumes wait for a missing directory, as those of `local` volumes do.
    /// Otherwise they would start on empty directories when another machine takes the node's name.
    ///
    /// This runs before the Node is deleted. A failure is only logged, because a dead server would otherwise stay in
    /// etcd. The servers report the affected claim later.
    pub(crate) async fn require_directories(&self, node: &str) {
        let volumes: List<Volume> = match self.read(VOLUMES, LIST_BYTES, "the volumes").await {
            Ok(volumes) => volumes,
            Err(error) => return tracing::warn!(node, error = %chain(&error), "the volumes were not listed"),
        };
        for volume in &volumes.items {
            if let Err(error) = self.require_directory(volume, node).await {
                let name = &volume.metadata.name;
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
            is_from_local_path && is_on_node && volume.creates_directory() && volume.status.is_bound();
        if !needs_change {
            return Ok(());
        }

        let plan = self.plan_rebind(namespace, claim).await?;
        self.save_volume(&plan).await?;
        self.delete_volume_and_keep_data(&plan).await?;
        self.put(WriteMode::Create, VOLUMES, &copy_volume(&plan.volume), "the new volume").await?;
        self.delete_saved_volume(&plan).await
    }

    async fn delete_saved_volume(&self, plan: &Rebind) -> anyhow::Result<()> {
        let saved_path = format!("{CONFIG_MAPS}/{}", config_map_name(&plan.volume_name));
        if let Some(saved) = self.find_object::<Object>(&saved_path).await? {
            self.delete(&saved_path, &saved.metadata.uid, "the deletion of the ConfigMap").await?;
        }
        Ok(())
    }

    /// Saves the volume in a ConfigMap, and not on the claim, whose owner could edit it to mount any directory.
    async fn save_volume(&self, plan: &Rebind) -> Result<(), KubeError> {
        let name = config_map_name(&plan.volume_name);
        let claim = format!("{}/{}", plan.namespace, plan.claim);
        let saved = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": { "name": name, "labels": { REBIND: "true" }, "annotations": { REBIND: claim } },
            "data": { "volume": plan.volume.to_string() },
        });

        let what = "the copy of the volume";
        match self.put(WriteMode::Create, CONFIG_MAPS, &saved, what).await {
            Err(KubeError::Status { status: 409, .. }) => {
                self.put(WriteMode::Merge, &format!("{CONFIG_MAPS}/{name}"), &saved, what).await
            }
            outcome => outcome,
        }
    }

    async fn delete_volume_and_keep_data(&self, plan: &Rebind) -> Result<(), KubeError> {
        let Some(uid) = &plan.volume_uid else { return Ok(()) };
        let path = &format!("{VOLUMES}/{}", plan.volume_name);
        let what = "the deletion of the old volume";
        let retain = json!({ "metadata": { "uid": uid }, "spec": { RECLAIM_POLICY: "Retain" } });
        self.put(WriteMode::Merge, path, &retain, what).await?;
        self.delete(path, uid, what).await?;

        // Remove the finalizers, because they keep a volume for as long as it is bound.
        let release = json!({ "metadata": { "uid": uid, "finalizers": null } });
        match self.put(WriteMode::Merge, path, &release, what).await {
            Err(KubeError::Status { status: 404, .. }) => Ok(()),
            outcome => outcome,
        }
    }

    /// Deletes the pods that wait for the directory, so that their controllers recreate them on the new node.
    async fn delete_pods_awaiting_mount(&self, plan: &Rebind) -> Result<(), KubeError> {
        for pod in self.list_waiting_pods(&plan.namespace, &plan.claim).await? {
            if !has_mounted(&pod) && !pod.has_ended() {
                let path = format!("/api/v1/namespaces/{}/pods/{}", plan.namespace, pod.metadata.name);
                self.delete(&path, &pod.metadata.uid, "the deletion of the waiting pod").await?;
            }
        }
        Ok(())
    }

    async fn await_binding(&self, plan: &Rebind) -> anyhow::Result<()> {
        for _ in 0..BINDING_TIMEOUT_SECONDS {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let claim: Option<VolumeClaim> =
                self.find_object(&claim_path(&plan.namespace, &plan.claim)).await?;
            let claim = claim
                .filter(|claim| claim.metadata.uid == plan.claim_uid && !claim.metadata.is_deleted())
                .context("the claim was deleted meanwhile, and its data is kept")?;
            if claim.status.is_bound() {
                return Ok(());
            }
        }
        bail!("Kubernetes has not bound the claim within {BINDING_TIMEOUT_SECONDS} s")
    }
}

/// A copy of a volume that can be created anew. A `hostPath` in it requires its directory to exist.
fn copy_volume(old: &Value) -> Value {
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

fn copy_for_node(old: &Value, node: &NodeInfo) -> Value {
    let mut volume = copy_volume(old);
    if let Some(annotations) = volume["metadata"]["annotations"].as_object_mut() {
        // Drop the old machine's instance ID. The servers record the new one later.
        annotations.remove(INSTANCE);
        if let Some(selected) = annotations.get_mut(SELECTED_NODE) {
            *selected = json!(node.name);
        }
    }

    let hostname = node.labels.get(HOSTNAME).unwrap_or(&node.name);
    let term = json!({ "matchExpressions": [{ "key": HOSTNAME, "operator": "In", "values": [hostname] }] });
    let spec = &mut volume["spec"];
    spec["nodeAffinity"] = json!({ "required": { "nodeSelectorTerms": [term] } });
    spec[RECLAIM_POLICY] = json!("Retain");
    volume
}
