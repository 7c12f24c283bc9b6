//! The Addon objects, in which k3s records the manifests that it has applied.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::objects::Object;
use super::{KubeError, KubeReader};

const ADD_ONS: &str = "/apis/k3s.cattle.io/v1/namespaces/kube-system/addons";

#[derive(Default, Deserialize)]
struct AddOnSpec {
    checksum: Option<String>,
}

impl KubeReader<'_> {
    /// The SHA-256 of each manifest as k3s has last applied it, by the name of its Addon.
    pub async fn read_applied_checksums(&self) -> Result<BTreeMap<String, String>, KubeError> {
        let add_ons: Vec<Object<AddOnSpec>> = self.read_all(ADD_ONS).await?;
        Ok(add_ons
            .into_iter()
            .filter_map(|add_on| Some((add_on.metadata.name, add_on.spec.checksum?)))
            .collect())
    }
}
