//! The ConfigMap in which `muster remove` records the identities that it revokes.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::ConfigMap;
use muster_core::identity::removals::Removals;
use muster_core::types::NodeId;
use serde_json::json;

use crate::prelude::*;

/// Its data maps the ID of a removed machine to its entry, as JSON.
pub(crate) const NAME: &str = "muster-removed";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListedRemovals {
    pub removals: Removals,
    /// The IDs whose entry cannot be parsed. Those machines may have been removed.
    pub unreadable: BTreeSet<NodeId>,
    /// The ConfigMap's `resourceVersion`, if it exists.
    version: Option<String>,
}

impl KubeReader<'_> {
    pub async fn read_removals(&self) -> Result<ListedRemovals, KubeError> {
        let found = self.get_opt(&Collection::<ConfigMap>::in_system(), NAME).await?;
        let Some(found) = found else { return Ok(ListedRemovals::default()) };

        let mut listed = ListedRemovals { version: found.metadata.resource_version, ..Default::default() };
        for (key, text) in found.data.iter().flatten() {
            let Ok(id) = key.parse::<NodeId>() else { continue };
            if let Ok(entry) = serde_json::from_str(text) {
                listed.removals.0.insert(id, entry);
            } else {
                listed.unreadable.insert(id);
            }
        }
        Ok(listed)
    }
}

impl KubeApi<'_> {
    /// Changes the entries to `wanted`. Fails with 409 if the ConfigMap has changed since `listed` was read.
    pub async fn write_removals(&self, listed: &ListedRemovals, wanted: &Removals) -> Result<(), KubeError> {
        let mut data: BTreeMap<&str, Option<String>> = BTreeMap::new();
        for id in listed.removals.0.keys().chain(wanted.0.keys()) {
            let entry = wanted.0.get(id);
            if entry != listed.removals.0.get(id) {
                data.insert(id.as_str(), entry.map(|entry| json!(entry).to_string()));
            }
        }
        self.write_entries(listed, data).await
    }

    /// Deletes every entry, also those that cannot be parsed.
    pub(crate) async fn clear_removals(&self, listed: &ListedRemovals) -> Result<(), KubeError> {
        let ids = listed.removals.0.keys().chain(&listed.unreadable);
        self.write_entries(listed, ids.map(|id| (id.as_str(), None)).collect()).await
    }

    /// Sets the entries in `data`, and deletes those that are `None`.
    async fn write_entries(
        &self,
        listed: &ListedRemovals,
        data: BTreeMap<&str, Option<String>>,
    ) -> Result<(), KubeError> {
        let config_maps = Collection::<ConfigMap>::in_system();
        if let Some(version) = &listed.version {
            let patch = json!({ "metadata": { "resourceVersion": version }, "data": data });
            return self.merge(&config_maps, NAME, &patch).await;
        }
        let metadata = json!({ "name": NAME, "namespace": "kube-system" });
        let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data });
        self.create(&config_maps, &object).await
    }
}
