//! The ClusterRoleBinding from which administrators' kubeconfigs get their rights.

use muster_sys::edge::http::WriteMode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::objects::Metadata;
use crate::{KubeApi, KubeError, KubeReader};

const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const RBAC: &str = "rbac.authorization.k8s.io";
const ROLE: &str = "cluster-admin";
pub const NAME: &str = "muster-admins";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    metadata: Metadata,
    role_ref: Value,
    #[serde(default)]
    subjects: Value,
}

impl Binding {
    /// The group to which it grants `cluster-admin`. `None` if the binding is not as Muster writes it.
    pub fn group(&self) -> Option<&str> {
        let [subject] = self.subjects.as_array()?.as_slice() else { return None };
        let makes_group_admin = subject["kind"] == "Group" && self.role_ref["name"] == ROLE;
        if makes_group_admin { subject["name"].as_str() } else { None }
    }
}

impl KubeReader<'_> {
    pub async fn find_admin_binding(&self) -> Result<Option<Binding>, KubeError> {
        self.find_object(&format!("{BINDINGS}/{NAME}")).await
    }
}

impl KubeApi<'_> {
    /// Grants `cluster-admin` to a group. It is no error if another server has just created the binding.
    pub async fn create_admin_binding(&self, group: &str) -> Result<(), KubeError> {
        let binding = json!({
            "apiVersion": format!("{RBAC}/v1"),
            "kind": "ClusterRoleBinding",
            "metadata": { "name": NAME },
            "roleRef": { "apiGroup": RBAC, "kind": "ClusterRole", "name": ROLE },
            "subjects": [{ "apiGroup": RBAC, "kind": "Group", "name": group }],
        });
        let what = "the creation of the binding muster-admins";
        match self.put(WriteMode::Create, BINDINGS, &binding, what).await {
            Err(KubeError::Status { status: 409, .. }) => Ok(()),
            result => result,
        }
    }

    /// Deletes the binding unless it is for this group. It cannot be patched, because a binding's role is immutable.
    pub async fn delete_other_admin_binding(&self, group: &str) -> Result<(), KubeError> {
        let Some(binding) = self.find_admin_binding().await? else { return Ok(()) };
        if binding.group() == Some(group) {
            return Ok(());
        }

        let what = "the deletion of the binding muster-admins";
        // 409 means that the UID differs: another server has already replaced the binding.
        match self.delete(&format!("{BINDINGS}/{NAME}"), &binding.metadata.uid, what).await {
            Ok(_) | Err(KubeError::Status { status: 409, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
