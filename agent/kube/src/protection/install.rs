//! Installs the admission policy that keeps k3s agents from writing orders (labels and annotations that make
//! Muster act) on Nodes. Several servers may do this at once, and any of them may stop halfway.
//!
//! The policy is first stored at the stage "pending". It is marked as "in force" only after the orders from the time
//! without it, which may be forged, have been removed.
//!
//! ```text
//! policy (pending) --> binding --> enforced --> earlier orders removed --> policy (in force)
//! ```

use std::time::Duration;

use anyhow::bail;
use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use muster_core::types::labels::CLUSTER_TOKEN;
use serde_json::{Value, json};

use super::policy::{NAME, Stage, build_binding, build_policy, contains};
use super::{Orders, POLL_INTERVAL};
use crate::prelude::*;
use crate::removals::ListedRemovals;
use crate::{ETCD_NAME, ETCD_REMOVAL, NodeInfo};

/// An extra wait for the other API servers, each of which loads changed policies once a second.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
const ENFORCEMENT_ATTEMPTS: usize = 30;

fn policies() -> Collection<Value> {
    Collection::<ValidatingAdmissionPolicy>::all().read_as()
}

fn bindings() -> Collection<Value> {
    Collection::<ValidatingAdmissionPolicyBinding>::all().read_as()
}

struct StoredPolicy {
    policy: Option<Value>,
    binding: Option<Value>,
}

impl StoredPolicy {
    fn is_bound(&self) -> bool {
        self.binding.as_ref().is_some_and(|binding| contains(&binding["spec"], &build_binding()["spec"]))
    }

    /// The stage of the stored policy. `None` if the policy or its binding is missing, or somebody has changed it.
    fn stage(&self) -> Option<Stage> {
        let policy = self.policy.as_ref()?;
        if !self.is_bound() {
            return None;
        }
        Stage::ALL.into_iter().find(|stage| contains(&policy["spec"], &build_policy(*stage)["spec"]))
    }
}

impl KubeReader<'_> {
    /// Whether the policy and its binding are stored as Muster leaves them.
    pub async fn is_policy_installed(&self) -> Result<bool, KubeError> {
        Ok(self.read_policy().await?.stage() == Some(Stage::InForce))
    }

    /// Reads the policy before its binding. Another server may write both between the two reads. The policy's
    /// `resourceVersion` is then outdated, so this server cannot overwrite the policy on the basis of a mixed reading.
    async fn read_policy(&self) -> Result<StoredPolicy, KubeError> {
        let policy = self.get_opt(&policies(), NAME).await?;
        let binding = self.get_opt(&bindings(), NAME).await?;
        Ok(StoredPolicy { policy, binding })
    }
}

impl KubeApi<'_> {
    /// Takes the steps of the installation that are still missing. `own_node` is this server's Node.
    pub async fn protect_nodes(&self, own_node: &str) -> anyhow::Result<()> {
        let stored = self.read_policy().await?;
        if stored.stage().is_none() {
            match self.store(&policies(), build_policy(Stage::Pending), stored.policy.as_ref()).await {
                Ok(true) => {}
                // Another server was faster, and continues the installation.
                Ok(false) => return Ok(()),
                Err(KubeError::Status { status: 404, .. }) => {
                    bail!("this Kubernetes has no ValidatingAdmissionPolicy. Upgrade k3s to v1.30 or later")
                }
                Err(error) => return Err(error.into()),
            }
            if !stored.is_bound() {
                self.store(&bindings(), build_binding(), stored.binding.as_ref()).await?;
            }
            tracing::info!("the admission policy {NAME} was missing or changed, and has been written");
        }
        self.await_enforcement(own_node).await?;

        // Muster trusts orders only once the policy is in force. So read the policy last: if it is still pending, the
        // orders and the list of removed machines that were read before it are all untrusted, and can be deleted.
        let nodes = self.all_nodes_as_written().await?;
        let removals = self.read_removals().await?;
        let stored = self.read_policy().await?;
        match stored.stage() {
            Some(Stage::Pending) => {}
            Some(Stage::InForce) => return Ok(()),
            None => {
                bail!("something changes or deletes the admission policy {NAME} as soon as it is written")
            }
        }
        for node in &nodes {
            self.remove_unprotected_orders(node).await?;
        }
        self.clear_unprotected_removals(&removals).await?;
        self.store(&policies(), build_policy(Stage::InForce), stored.policy.as_ref()).await?;
        Ok(())
    }

    /// Creates an object, or replaces the version that was read. False if another server was faster.
    pub async fn store(
        &self,
        collection: &Collection<Value>,
        mut object: Value,
        previous: Option<&Value>,
    ) -> Result<bool, KubeError> {
        let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let written = match previous {
            None => self.create(collection, &object).await,
            Some(stored) => {
                object["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
                self.replace(collection, &name, &object).await
            }
        };
        match written {
            Err(KubeError::Status { status: 409, .. }) => Ok(false),
            written => written.map(|()| true),
        }
    }

    async fn await_enforcement(&self, node: &str) -> anyhow::Result<()> {
        for _ in 0..ENFORCEMENT_ATTEMPTS {
            if self.is_policy_enforced(node).await? {
                tokio::time::sleep(PROPAGATION_DELAY).await;
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // The probe is a dry run on this Node, so it also fails if the Node does not exist.
        self.node_as_written(node).await.required("this server has no Node yet")?;
        bail!(
            "the API server does not enforce the admission policy {NAME}. Check that kube-apiserver-arg does not \
             disable the plugin ValidatingAdmissionPolicy"
        )
    }

    /// Empties the list of removed machines, which may be forged. The servers then add the real entries
    /// again, from the copies on their disks.
    async fn clear_unprotected_removals(&self, listed: &ListedRemovals) -> Result<(), KubeError> {
        if listed.removals.0.is_empty() && listed.unreadable.is_empty() {
            return Ok(());
        }
        tracing::warn!(
            "the ConfigMap muster-removed is emptied, because the admission policy did not protect it"
        );
        self.clear_removals(listed).await
    }

    async fn remove_unprotected_orders(&self, node: &NodeInfo) -> Result<(), KubeError> {
        let mut orders = Orders::of(node);
        // The healer gives the label back to the agents that do have the cluster token.
        if node.labels.contains_key(CLUSTER_TOKEN) {
            orders.labels.push(CLUSTER_TOKEN);
        }
        if node.annotations.contains_key(ETCD_REMOVAL) {
            orders.annotations.push(ETCD_REMOVAL);
        }
        if names_other_member(node) {
            orders.annotations.push(ETCD_NAME);
        }
        if orders.is_empty() {
            return Ok(());
        }

        let mut patch = json!({});
        for (part, keys) in [("labels", &orders.labels), ("annotations", &orders.annotations)] {
            for key in keys {
                patch["metadata"][part][*key] = Value::Null;
                tracing::warn!(node = %node.name, "{key} is removed, because any agent could have written it");
            }
        }
        self.merge_node(&node.name, patch, Some(&node.uid)).await
    }
}

/// Whether a Node names another Node's etcd member, which k3s would remove if this Node were deleted. Removing the
/// annotation is safe, because a server writes its own again.
fn names_other_member(node: &NodeInfo) -> bool {
    let Some(member) = &node.etcd_member_name else { return false };
    // k3s names a member `NODE-SUFFIX`.
    member.rsplit_once('-').is_none_or(|(host, _)| host != node.name)
}
