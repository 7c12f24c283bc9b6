//! Moves ("rebinds") a PersistentVolumeClaim to another node, to which an operator has copied the directory of its
//! local volume. "Claim" in this file always means a PersistentVolumeClaim.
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

use anyhow::{Context, bail};
use k8s_openapi::api::core::v1::ConfigMap;
use muster_core::types::labels::INSTANCE;
use muster_core::types::{Known, NodeReady, brief};
use muster_kube::NodeInfo;
use muster_kube::local_volumes::recreate::{REBIND, RECLAIM_POLICY, Rebind, copy_volume};
use muster_kube::local_volumes::{HOSTNAME, volumes};
use muster_kube::objects::pod::Pod;
use muster_kube::objects::volume::VolumeClaim;
use muster_kube::prelude::*;
use muster_policies::local_volumes::InterruptedRebind;
use muster_policies::local_volumes::rebind::{NodeState, OldNode};
use muster_policies::stale_copies::{MOVED_VOLUMES, Moves, is_provisioned};
use muster_sys::edge::clock;
use serde_json::{Value, json};

use super::free::list_waiting_pods;
use super::mounts::{has_mounted, list_claim_users, list_failed_mounts, waits_for_directory};

const SELECTED_NODE: &str = "local.path.provisioner/selected-node";
/// Kubernetes looks at a lost claim every 15 seconds.
const BINDING_TIMEOUT_SECONDS: u32 = 90;
/// A ConfigMap of this age belongs to no running command, so its rebind was interrupted.
const INTERRUPTED_AFTER_SECONDS: i64 = 120;

pub(super) async fn list_interrupted_rebinds(
    api: &KubeReader<'_>,
) -> Result<Vec<InterruptedRebind>, KubeError> {
    let saved = api.list(&Collection::in_system(), &ListParams::default().labels(REBIND)).await?;
    let interrupted_before = clock::wall_seconds() - INTERRUPTED_AFTER_SECONDS;

    let mut interrupted = Vec::new();
    for ConfigMap { metadata, .. } in saved {
        if let Some(claim) = metadata.annotation(REBIND)
            && metadata.was_created_before(interrupted_before)
        {
            interrupted.push(InterruptedRebind { claim: brief(claim), config_map: brief(metadata.name()) });
        }
    }
    Ok(interrupted)
}

/// Fails if a pod on the old node may still write to the data. `live` names the machines whose Muster answers.
pub async fn refuse_writers(
    api: &KubeReader<'_>,
    plan: &Rebind,
    target: &str,
    live: &[String],
) -> anyhow::Result<()> {
    if plan.old_node == target {
        return Ok(());
    }
    let state = match api.node(&plan.old_node).await.into_result()? {
        None => NodeState::Deleted,
        Some(NodeInfo { ready: Known::Yes(NodeReady::Ready | NodeReady::NotReady), .. }) => {
            NodeState::Reporting
        }
        Some(node) if node.is_out_of_service() => NodeState::Destroyed,
        Some(_) => NodeState::Silent,
    };

    let failures = list_failed_mounts(api).await?;
    let mut pods = Vec::new();
    for pod in list_claim_users(api, &plan.namespace, &plan.claim).await? {
        if !pod.has_ended() && !waits_for_directory(&pod, &plan.volume_name, &failures) {
            pods.push(format!("{}/{}", plan.namespace, pod.metadata.name()));
        }
    }

    let old = OldNode { name: &plan.old_node, state, muster_answers: live.contains(&plan.old_node), pods };
    match old.find_writer() {
        Some(refusal) => bail!(refusal),
        None => Ok(()),
    }
}

/// Moves the claim. The caller must have found the directory on `target`, and called
/// [`refuse_writers`].
pub async fn rebind(
    api: &KubeApi<'_>,
    plan: &Rebind,
    target: &NodeInfo,
    live: &[String],
) -> anyhow::Result<()> {
    // The volume may be moving back to a node that has not yet renamed its copy.
    edit_moves(api, &target.name, |moves| moves.0.retain(|directory, _| *directory != plan.directory))
        .await?;
    api.save_volume(plan).await?;
    api.delete_volume_and_keep_data(plan).await?;

    // No pod can start without the volume, but one may have started since the first check.
    refuse_writers(api, plan, &target.name, live).await?;
    delete_pods_awaiting_mount(api, plan).await?;
    api.create(&volumes(), &copy_for_node(&plan.volume, target)).await?;

    await_binding(api, plan).await?;
    let policy = json!({ "spec": { RECLAIM_POLICY: plan.volume["spec"][RECLAIM_POLICY] } });
    api.merge(&volumes(), &plan.volume_name, &policy).await?;

    if plan.first_node != target.name && is_provisioned(&plan.directory) {
        let add = |moves: &mut Moves| moves.0.extend([(plan.directory.clone(), clock::wall_seconds())]);
        edit_moves(api, &plan.first_node, add).await?;
    }
    api.delete_saved_volume(plan).await
}

/// Changes the list of the volumes that have left a Node, if it exists.
async fn edit_moves(api: &KubeApi<'_>, node: &str, edit: impl Fn(&mut Moves)) -> anyhow::Result<()> {
    const ATTEMPTS: usize = 5;

    for _ in 0..ATTEMPTS {
        let Some(found) = api.node(node).await.into_result()? else { return Ok(()) };
        let before = Moves::of(&found.annotations);
        let mut moves = before.clone();
        edit(&mut moves);
        if moves == before {
            return Ok(());
        }

        let text = (!moves.0.is_empty()).then(|| json!(moves).to_string());
        let metadata =
            json!({ "resourceVersion": found.resource_version, "annotations": { MOVED_VOLUMES: text } });
        match api.merge_node(node, json!({ "metadata": metadata }), Some(&found.uid)).await {
            Err(KubeError::Status { status: 409, .. }) => {}
            result => return Ok(result?),
        }
    }
    bail!("the Node {node} keeps changing")
}

/// Deletes the pods that wait for the directory, so that their controllers recreate them on the new node.
async fn delete_pods_awaiting_mount(api: &KubeApi<'_>, plan: &Rebind) -> Result<(), KubeError> {
    for pod in list_waiting_pods(api, &plan.namespace, &plan.claim).await? {
        if !has_mounted(&pod) && !pod.has_ended() {
            let pods = Collection::<Pod>::within(&plan.namespace);
            api.delete(&pods, pod.metadata.name(), DeleteIf::HasUid(pod.metadata.uid())).await?;
        }
    }
    Ok(())
}

async fn await_binding(api: &KubeApi<'_>, plan: &Rebind) -> anyhow::Result<()> {
    for _ in 0..BINDING_TIMEOUT_SECONDS {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let claim: Option<VolumeClaim> =
            api.get_opt(&Collection::within(&plan.namespace), &plan.claim).await?;
        let claim = claim
            .filter(|claim| claim.metadata.uid() == plan.claim_uid && !claim.metadata.is_deleted())
            .context("the claim was deleted meanwhile, and its data is kept")?;
        if claim.is_bound() {
            return Ok(());
        }
    }
    bail!("Kubernetes has not bound the claim within {BINDING_TIMEOUT_SECONDS} s")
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
