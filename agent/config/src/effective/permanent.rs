//! The networks, the domain and the datastore that a cluster keeps for life. They override all other settings.

use std::net::IpAddr;

use muster_core::types::{Rule, Why};

use crate::keys::{Key, Value};
use crate::merge::{Merged, SetBy, SourcedValue};
use crate::sources::k3s_files::{DATABASE_FLAG, PermanentFlags};
use crate::{networks, texts};

/// Puts the cluster's values in place of the configured ones. Returns a warning if any of them differ.
pub(super) fn apply_cluster_values(merged: &mut Merged, recorded: &PermanentFlags) -> Option<Why> {
    let mut differences = Vec::new();
    let mut corrections = Vec::new();

    for key in [Key::K3sClusterCidr, Key::K3sServiceCidr, Key::K3sClusterDomain, Key::K3sClusterDns] {
        let name = key.name();
        let flag = name.trim_start_matches("k3s.");
        let in_cluster = recorded.get(flag).map(|text| normalise(text)).unwrap_or_default();
        let configured = normalise(merged.text(key).unwrap_or_default());
        // An empty DNS address means k3s's default. For the other keys, empty means that no value was recorded.
        let is_unrecorded = in_cluster.is_empty() && key != Key::K3sClusterDns;
        if in_cluster == configured || is_unrecorded {
            continue;
        }

        differences.push(format!("{name} is {configured:?} there and {in_cluster:?} in this cluster"));
        corrections.push(format!("{name} = {in_cluster:?}"));
        if in_cluster.is_empty() {
            merged.reset(key, None);
        } else {
            merged.reset(key, Some(SourcedValue { value: Value::Text(in_cluster), origin: SetBy::Cluster }));
        }
    }

    let configures_database = merged.text(Key::DatastoreKind).is_some_and(|kind| kind != "etcd");
    if configures_database && !recorded.contains_key(DATABASE_FLAG) {
        differences.push("k3s.datastore names a database, and this cluster is in k3s's own etcd".to_owned());
        corrections.push("no section k3s.datastore".to_owned());
        for key in Key::ALL.iter().filter(|key| key.name().starts_with("k3s.datastore.")) {
            merged.reset(*key, key.default().map(|value| SourcedValue { value, origin: SetBy::Default }));
        }
    }

    if differences.is_empty() {
        return None;
    }
    let detail = format!("the settings differ from this cluster: {}", differences.join("; "));
    let next = format!(
        "this cannot be changed in an existing cluster, so this machine keeps using what the cluster has. Put it back in Muster's \
         settings: {}",
        corrections.join(", ")
    );
    Some(Why::new(Rule::ClusterKeeps, detail, next))
}

/// One spelling for a list of networks or addresses.
fn normalise(text: &str) -> String {
    let mut parts = Vec::new();
    for part in texts(&text.into()) {
        parts.push(match part.parse::<IpAddr>() {
            Ok(address) => address.to_string(),
            Err(_) => networks(&[part]),
        });
    }
    parts.join(",")
}
