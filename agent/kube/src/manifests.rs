//! The Addon objects, in which k3s records the manifests that it has applied.

use std::collections::BTreeMap;

use crate::objects::to_unix;
use crate::prelude::*;

/// What k3s has recorded about one manifest.
pub struct ManifestState {
    /// The SHA-256 of the content that it has last applied.
    pub checksum: Option<String>,
    /// When it first tried the file, in seconds since 1970.
    pub created_unix: Option<i64>,
}

impl KubeReader<'_> {
    /// The state of each manifest, by the name of its Addon.
    pub async fn read_manifest_states(&self) -> Result<BTreeMap<String, ManifestState>, KubeError> {
        let add_ons = Collection::custom("k3s.cattle.io/v1", "Addon", Some(SYSTEM_NAMESPACE));
        let to_state = |add_on: DynamicObject| {
            let checksum = add_on.data["spec"]["checksum"].as_str().map(str::to_owned);
            let created_unix = to_unix(&add_on.metadata.creation_timestamp);
            Some((add_on.metadata.name?, ManifestState { checksum, created_unix }))
        };
        Ok(self.list_reduced(&add_ons, &ListParams::default(), to_state).await?.into_iter().collect())
    }
}
