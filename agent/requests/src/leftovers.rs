//! Finds and removes Muster's temporary objects: test pods and their results, reboot orders, and the test Secrets
//! that a server writes while it repairs its encryption keys ("repair Secrets").

use muster_core::types::labels::POD_TEST;
use muster_kube::NodeInfo;
use muster_kube::objects::pod::Pod;
use muster_kube::orders::{REBOOT, has_open_reboot};
use muster_kube::prelude::*;
use muster_kube::secrets::{REPAIR_SECRET_PREFIX, system_secrets};
use muster_policies::leftovers::{Leftover, LeftoverKind};
use serde_json::json;

use crate::test_pod::TEST_POD_PREFIX;

fn name_repair_secret(node: &str) -> String {
    format!("{REPAIR_SECRET_PREFIX}{node}")
}

/// The kinds of Muster's temporary annotations on a Node. A reboot order counts only once it is no longer pending.
fn list_annotations(node: &NodeInfo) -> Vec<LeftoverKind> {
    let mut kinds = Vec::new();
    if node.annotations.contains_key(POD_TEST) {
        kinds.push(LeftoverKind::TestAnswer);
    }
    // Without a boot ID, it is unknown whether the machine has rebooted.
    let is_reboot_over = node.boot_id.is_some() && !has_open_reboot(node);
    if node.annotations.contains_key(REBOOT) && is_reboot_over {
        kinds.push(LeftoverKind::RebootOrder);
    }
    kinds
}

pub async fn find_leftovers(api: &KubeReader<'_>) -> Result<Vec<Leftover>, KubeError> {
    let mut found = Vec::new();
    let mut add = |kind, node: &str, version: &str| {
        found.push(Leftover { kind, node: node.to_owned(), version: version.to_owned() });
    };

    for pod in api.list(&Collection::<Pod>::in_system(), &ListParams::default().labels(POD_TEST)).await? {
        if let Some(node) = pod.metadata.name().strip_prefix(TEST_POD_PREFIX) {
            add(LeftoverKind::TestPod, node, pod.metadata.version());
        }
    }

    let nodes = api.watched_nodes_as_written().await?;
    for node in nodes.as_slice() {
        for kind in list_annotations(node) {
            add(kind, &node.name, &node.resource_version);
        }
        if !node.is_server() {
            continue;
        }
        // Get each Secret by its name, because a list would also return the users' Secrets.
        match api.get_opt(&system_secrets(), &name_repair_secret(&node.name)).await {
            Ok(Some(secret)) => add(LeftoverKind::RepairSecret, &node.name, secret.metadata.version()),
            Ok(None) => {}
            // The API gives this answer if it cannot decrypt the Secret, which then waits for its repair.
            Err(error @ KubeError::Status { status: 500, .. }) => tracing::warn!("{error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Removes a leftover. It is no error if the object has gone, or has changed since it was read.
pub async fn remove_leftover(api: &KubeApi<'_>, leftover: &Leftover) -> Result<(), KubeError> {
    let node = &leftover.node;
    let is_unchanged = DeleteIf::HasVersion(&leftover.version);
    let removed = match leftover.kind {
        LeftoverKind::TestPod => {
            let name = format!("{TEST_POD_PREFIX}{node}");
            api.delete(&Collection::<Pod>::in_system(), &name, is_unchanged).await.map(drop)
        }
        LeftoverKind::RepairSecret => {
            api.delete(&system_secrets(), &name_repair_secret(node), is_unchanged).await.map(drop)
        }
        LeftoverKind::TestAnswer => remove_annotation(api, leftover, POD_TEST).await,
        LeftoverKind::RebootOrder => remove_annotation(api, leftover, REBOOT).await,
    };
    unless_changed(removed)
}

async fn remove_annotation(api: &KubeApi<'_>, leftover: &Leftover, key: &str) -> Result<(), KubeError> {
    let patch = json!({ "metadata": { "resourceVersion": leftover.version, "annotations": { key: null } } });
    api.patch_status(&NodeInfo::collection(), &leftover.node, Patch::Merge(&patch)).await
}
