//! The requests of a server that repairs its encryption keys for Secrets.

use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use crate::prelude::*;

/// The prefix of the name of a repair Secret, which shows how a server writes Secrets. The server's name follows it.
pub const REPAIR_SECRET_PREFIX: &str = "muster-repair-";

/// The Secrets of `kube-system`. Their content is not parsed, so no error can quote it.
pub fn system_secrets() -> Collection<PartialObjectMeta> {
    Collection::<Secret>::in_system().read_as()
}

impl KubeApi<'_> {
    /// Creates an empty Secret in `kube-system`. False if it exists already.
    pub async fn create_empty_secret(&self, name: &str) -> Result<bool, KubeError> {
        let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name } });
        match self.create(&system_secrets(), &secret).await {
            Err(KubeError::Status { status: 409, .. }) => Ok(false),
            created => created.map(|()| true),
        }
    }

    /// Writes a Secret back unchanged, so that the API stores it with its present key.
    pub async fn rewrite_secret(&self, namespace: &str, name: &str) -> Result<(), KubeError> {
        let secrets = Collection::<Secret>::within(namespace).read_as::<Value>();
        let secret = self.get(&secrets, name).await?;
        self.replace(&secrets, name, &secret).await
    }
}
