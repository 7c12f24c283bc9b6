//! The ConfigMap that lists the kubeconfigs that Muster has issued. Each has a key of its own, so that concurrent
//! writers need no lock.

use k8s_openapi::api::core::v1::ConfigMap;
use muster_core::identity::issued::{IssuedKubeconfig, IssuedKubeconfigs};
use serde_json::{Map, Value, json};

use crate::prelude::*;

const NAME: &str = "muster-kubeconfigs";

impl KubeReader<'_> {
    /// Skips entries that cannot be read. A server that knows their kubeconfigs writes them again.
    pub async fn read_issued_kubeconfigs(&self) -> Result<IssuedKubeconfigs, KubeError> {
        let object = self.get_opt(&Collection::<ConfigMap>::in_system(), NAME).await?.unwrap_or_default();
        Ok(object
            .data
            .unwrap_or_default()
            .values()
            .filter_map(|text| serde_json::from_str(text).ok())
            .collect())
    }
}

impl KubeApi<'_> {
    pub async fn record_kubeconfigs(&self, added: &[IssuedKubeconfig]) -> Result<(), KubeError> {
        let data =
            Map::from_iter(added.iter().map(|issued| (issued.key(), json!(issued).to_string().into())));
        match self.patch_kubeconfigs(&data).await {
            Err(KubeError::Status { status: 404, .. }) => {}
            result => return result,
        }

        let metadata = json!({ "name": NAME, "namespace": "kube-system" });
        let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data });
        match self.create(&Collection::<ConfigMap>::in_system(), &object).await {
            // Another writer has just created it.
            Err(KubeError::Status { status: 409, .. }) => self.patch_kubeconfigs(&data).await,
            result => result,
        }
    }

    pub async fn forget_kubeconfigs(&self, expired: &[IssuedKubeconfig]) -> Result<(), KubeError> {
        self.patch_kubeconfigs(&expired.iter().map(|issued| (issued.key(), Value::Null)).collect()).await
    }

    async fn patch_kubeconfigs(&self, data: &Map<String, Value>) -> Result<(), KubeError> {
        self.merge(&Collection::<ConfigMap>::in_system(), NAME, &json!({ "data": data })).await
    }
}
