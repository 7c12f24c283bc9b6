//! Finds and removes Muster's temporary objects: test pods and their results, reboot orders, and the test Secrets
//! that a server writes while it repairs its encryption keys ("repair Secrets").

use muster_core::types::labels::POD_TEST;
use muster_core::types::url_encoded;
use muster_policies::leftovers::{Leftover, LeftoverKind};
use muster_sys::edge::http::{HttpError, HttpResponse, WriteMode};
use serde_json::json;

use crate::add_ons::KUBE_SYSTEM_PATH;
use crate::objects::Object;
use crate::orders::{REBOOT, has_open_reboot};
use crate::test_pod::TEST_POD_PREFIX;
use crate::{KubeApi, KubeError, KubeReader, NodeInfo, PAGE_BYTES, refused};

/// The prefix of a repair Secret's name. The name of a server follows it.
pub const REPAIR_SECRET_PREFIX: &str = "muster-repair-";

fn repair_secret_path(node: &str) -> String {
    format!("{KUBE_SYSTEM_PATH}/secrets/{REPAIR_SECRET_PREFIX}{node}")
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

impl KubeReader<'_> {
    pub async fn find_leftovers(&self) -> Result<Vec<Leftover>, KubeError> {
        let mut found = Vec::new();
        let mut add = |kind, node: &str, version: &str| {
            found.push(Leftover { kind, node: node.to_owned(), version: version.to_owned() });
        };

        let test_pods_path = format!("{KUBE_SYSTEM_PATH}/pods?labelSelector={}", url_encoded(POD_TEST));
        for pod in self.read_items::<Object>(&test_pods_path).await? {
            if let Some(node) = pod.metadata.name.strip_prefix(TEST_POD_PREFIX) {
                add(LeftoverKind::TestPod, node, &pod.metadata.resource_version);
            }
        }

        let any_labels = "";
        for node in self.nodes_as_written(any_labels).await? {
            for kind in list_annotations(&node) {
                add(kind, &node.name, &node.resource_version);
            }
            if !node.is_server() {
                continue;
            }
            // Get each Secret by its name, because a list would also return the users' Secrets.
            match self.find_object::<Object>(&repair_secret_path(&node.name)).await {
                Ok(Some(secret)) => {
                    add(LeftoverKind::RepairSecret, &node.name, &secret.metadata.resource_version)
                }
                Ok(None) => {}
                // The API gives this answer if it cannot decrypt the Secret, which then waits for its repair.
                Err(error @ KubeError::Status { status: 500, .. }) => tracing::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }
}

impl KubeApi<'_> {
    /// Removes a leftover. It is no error if the object has gone, or has changed since it was read.
    pub async fn remove_leftover(&self, leftover: &Leftover) -> Result<(), KubeError> {
        let node = &leftover.node;
        let options = json!({
            "kind": "DeleteOptions", "apiVersion": "v1", "preconditions": { "resourceVersion": leftover.version },
        });
        let answer = match leftover.kind {
            LeftoverKind::TestPod => {
                let path = format!("{KUBE_SYSTEM_PATH}/pods/{TEST_POD_PREFIX}{node}");
                self.send_delete(&path, &options, PAGE_BYTES).await?
            }
            LeftoverKind::RepairSecret => {
                self.send_delete(&repair_secret_path(node), &options, PAGE_BYTES).await?
            }
            LeftoverKind::TestAnswer => self.remove_annotation(leftover, POD_TEST).await?,
            LeftoverKind::RebootOrder => self.remove_annotation(leftover, REBOOT).await?,
        };

        match answer.status {
            200 | 202 | 404 | 409 => Ok(()),
            _ => Err(refused(&format!("the removal of what Muster had made for {node}"), &answer)),
        }
    }

    async fn remove_annotation(&self, leftover: &Leftover, key: &str) -> Result<HttpResponse, HttpError> {
        let patch =
            json!({ "metadata": { "resourceVersion": leftover.version, "annotations": { key: null } } });
        let path = format!("/api/v1/nodes/{}/status", leftover.node);
        self.write(WriteMode::Merge, &path, patch.to_string().into_bytes(), PAGE_BYTES).await
    }
}
