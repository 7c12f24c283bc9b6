//! The Addon objects, in which k3s records the manifests that it has applied.

use std::collections::BTreeMap;

use crate::prelude::*;

impl KubeReader<'_> {
    /// The SHA-256 of each manifest as k3s has last applied it, by the name of its Addon.
    pub async fn read_applied_checksums(&self) -> Result<BTreeMap<String, String>, KubeError> {
        let add_ons = Collection::custom("k3s.cattle.io/v1", "Addon", Some(SYSTEM_NAMESPACE));
        let to_checksum = |add_on: DynamicObject| {
            Some((add_on.metadata.name?, add_on.data["spec"]["checksum"].as_str()?.to_owned()))
        };
        Ok(self.list_reduced(&add_ons, &ListParams::default(), to_checksum).await?.into_iter().collect())
    }
}
