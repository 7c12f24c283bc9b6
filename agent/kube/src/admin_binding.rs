//! The ClusterRoleBinding from which administrators' kubeconfigs get their rights.

use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use serde_json::json;

use crate::prelude::*;

const RBAC: &str = "rbac.authorization.k8s.io";
const ROLE: &str = "cluster-admin";
pub const NAME: &str = "muster-admins";

pub struct Binding(ClusterRoleBinding);

impl Binding {
    /// The group to which it grants `cluster-admin`. `None` if the binding is not as Muster writes it.
    pub fn group(&self) -> Option<&str> {
        let [subject] = self.0.subjects.as_deref()? else { return None };
        let makes_group_admin = subject.kind == "Group" && self.0.role_ref.name == ROLE;
        makes_group_admin.then_some(subject.name.as_str())
    }
}

impl KubeReader<'_> {
    pub async fn find_admin_binding(&self) -> Result<Option<Binding>, KubeError> {
        Ok(self.get_opt(&Collection::all(), NAME).await?.map(Binding))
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
        match self.create(&Collection::<ClusterRoleBinding>::all(), &binding).await {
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

        let is_same = DeleteIf::HasUid(binding.0.metadata.uid());
        // 409 means that the UID differs: another server has already replaced the binding.
        match self.delete(&Collection::<ClusterRoleBinding>::all(), NAME, is_same).await {
            Ok(_) | Err(KubeError::Status { status: 409, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
