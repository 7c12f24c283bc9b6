//! Which of a machine's own values the cluster may hide, by an import or by pruning, and which always stay.

use muster_core::config::k3s_flags::plain_key;

use super::{Setting, Sources, flatten};
use crate::files::content::check_shared_flag;
use crate::keys::{Key, Scope, Value, ValueKind};
use crate::merge::{Merged, SetBy, SourcedValue};

/// A machine needs these keys to find its cluster, to download k3s and to reach the database. Images and groups may
/// differ in them, so its own values stay unless the revision sets them.
const NEEDED_TO_JOIN: [&str; 7] =
    ["seeds", "founding-until", "discovery.", "k3s.sources", "k3s.checksums", "k3s.sha256", "k3s.datastore."];

/// The k3s flags that a machine keeps even if the cluster decides their table. Dropping a worker's own taint would
/// let pods onto its Node, and no preview on a server could show that.
const LABEL_AND_TAINT_FLAGS: [&str; 2] = ["node-label", "node-taint"];

pub(super) fn is_decided_by_cluster(key: Key) -> bool {
    key.scope() == Scope::Cluster && !NEEDED_TO_JOIN.iter().any(|start| key.name().starts_with(start))
}

/// Whether pruning this key or flag hides the machines' own values of it.
pub(crate) fn is_prunable(name: &str) -> bool {
    match Key::split_table_entry(name) {
        Some((table, flag)) => {
            is_decided_by_cluster(table) && !LABEL_AND_TAINT_FLAGS.contains(&plain_key(flag))
        }
        None => Key::named(name).is_some_and(is_decided_by_cluster),
    }
}

impl Sources {
    /// The cluster-wide values that this machine's sources give to a key or flag, the one that wins first. Each
    /// comes with its spelling of the name, which may end in `+`.
    pub(crate) fn list_own_values(&self, name: &str) -> Vec<(String, Setting)> {
        let key = Key::split_table_entry(name).map(|(table, _)| table).or_else(|| Key::named(name));
        let Some(key) = key else { return Vec::new() };

        let mut layers = self.local.list_layers(key);
        layers.reverse();
        if key.kind() == ValueKind::Table {
            // A table replaces all earlier ones, so their flags were never in force.
            layers.truncate(1);
        }
        let mut values: Vec<_> = layers.into_iter().flat_map(|layer| flatten(key, layer)).collect();
        values.retain(|(spelling, own)| {
            plain_key(spelling) == name && own.origin != SetBy::Default && own.scope == Scope::Cluster
        });
        values
    }
}

/// The part of this machine's value that still applies although the cluster decides the key or some of its flags:
/// the default of the image or of Muster, the flags that describe this machine, and those that are not hidden.
pub(super) fn extract_local_part(
    key: Key,
    local: &Merged,
    is_hidden: impl Fn(&str) -> bool,
) -> Option<SourcedValue> {
    let last = local.get(key)?;
    let Value::Table(table) = &last.value else {
        return local.list_layers(key).into_iter().rfind(|sourced| sourced.origin.is_default()).cloned();
    };

    // Only the last table counts. The flags of an image's table that it has replaced do not come back.
    let mut table = table.clone();
    table.retain(|flag, value| {
        let describes_machine =
            LABEL_AND_TAINT_FLAGS.contains(&plain_key(flag)) || check_shared_flag(flag, value).is_err();
        last.origin.is_default() || describes_machine || !is_hidden(&format!("{}.{flag}", key.name()))
    });
    let origin = if table.is_empty() { SetBy::Default } else { last.origin.clone() };
    Some(SourcedValue { value: Value::Table(table), origin })
}
