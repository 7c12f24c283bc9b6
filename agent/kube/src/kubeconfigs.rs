//! The ConfigMap that lists the kubeconfigs that Muster has issued. Each has a key of its own, so that concurrent
//! writers need no lock.

use muster_core::identity::issued::{IssuedKubeconfig, IssuedKubeconfigs};
use muster_sys::edge::http::WriteMode;
use serde_json::{Map, Value, json};

use crate::objects::DataObject;
use crate::{KubeApi, KubeError, KubeReader};

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const NAME: &str = "muster-kubeconfigs";
const WHAT: &str = "a write of the ConfigMap muster-kubeconfigs";

impl KubeReader<'_> {
    /// Skips entries that cannot be read. A server that knows their kubeconfigs writes them again.
    pub async fn read_issued_kubeconfigs(&self) -> Result<IssuedKubeconfigs, KubeError> {
        let object: DataObject =
            self.find_object(&format!("{CONFIG_MAPS}/{NAME}")).await?.unwrap_or_default();
        Ok(object.data.values().filter_map(|text| serde_json::from_str(text).ok()).collect())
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
        match self.put(WriteMode::Create, CONFIG_MAPS, &object, WHAT).await {
            // Another writer has just created it.
            Err(KubeError::Status { status: 409, .. }) => self.patch_kubeconfigs(&data).await,
            result => result,
        }
    }

    pub async fn forget_kubeconfigs(&self, expired: &[IssuedKubeconfig]) -> Result<(), KubeError> {
        self.patch_kubeconfigs(&expired.iter().map(|issued| (issued.key(), Value::Null)).collect()).await
    }

    async fn patch_kubeconfigs(&self, data: &Map<String, Value>) -> Result<(), KubeError> {
        self.put(WriteMode::Merge, &format!("{CONFIG_MAPS}/{NAME}"), &json!({ "data": data }), WHAT).await
    }
}
