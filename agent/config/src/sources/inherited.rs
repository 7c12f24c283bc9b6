//! Takes cluster-wide settings from k3s's own files, where Muster's key is unset.
//!
//! This happens only before a machine is in a cluster. Muster saves the inherited values, and they apply
//! from then on: a later edit of those files cannot move k3s's data or change the cluster's networks. A
//! member that an older version set up has saved nothing, and so inherits nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_core::k3s::ConfigFile;
use muster_core::types::Known;
use muster_sys::edge::fs::state::StateFile;
use muster_sys::edge::fs::{self, FsError};
use serde::{Deserialize, Serialize};

use super::Places;
use super::fingerprint::SourceStamps;
use super::k3s_files::{K3sFiles, OperatorsFile};
use crate::check::names;
use crate::keys::group_keys::{networks, texts};
use crate::keys::{Key, Value};
use crate::merge::{Merged, SetBy};
use crate::problem::ConfigError;

pub const FILE: StateFile<Inherited> =
    StateFile::json("k3s-adopted.json", "first write the cluster's networks and data-dir into muster.toml");

/// The keys that can be inherited. Each matches k3s's flag of the same name.
const KEYS: [Key; 7] = [
    Key::K3sDataDir,
    Key::K3sClusterCidr,
    Key::K3sServiceCidr,
    Key::K3sClusterDns,
    Key::K3sClusterDomain,
    Key::K3sFlannelBackend,
    Key::K3sDisable,
];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct InheritedValue {
    values: Vec<String>,
    path: PathBuf,
    line: usize,
}

/// The settings that come from k3s's files, by key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inherited(BTreeMap<String, InheritedValue>);

impl Inherited {
    /// Reads the values from k3s's files, or the saved values if this machine is in a cluster. `stamps` collects the
    /// files whose change must trigger a reload.
    pub fn read(
        k3s: &dyn K3sFiles,
        places: &Places,
        merged: &Merged,
        stamps: &mut SourceStamps,
    ) -> Result<Self, ConfigError> {
        let state_dir = places.under_root(merged.state_dir());
        if is_in_cluster(&state_dir) {
            return Self::read_saved(&state_dir, stamps);
        }

        let root = places.under_root(Path::new("/"));
        let files = k3s.operators_files(&root);
        stamps.watch(&root.join("etc/rancher/k3s/config.yaml"));
        files.iter().for_each(|file| stamps.watch(&file.path));

        let mut inherited = BTreeMap::new();
        for key in KEYS.into_iter().filter(|key| merged.origin(*key) == SetBy::Default) {
            if let Some(value) = last_value(key, &files, &root) {
                inherited.insert(key.name().to_owned(), value);
            }
        }
        Ok(Self(inherited))
    }

    fn read_saved(state_dir: &Path, stamps: &mut SourceStamps) -> Result<Self, ConfigError> {
        match FILE.read(state_dir).into_result() {
            Ok(saved) => Ok(saved.unwrap_or_default()),
            Err(unread) => {
                let path = FILE.path(state_dir);
                stamps.watch(&path);
                Err(ConfigError::Unreadable { path, source: std::io::Error::other(unread.cause) })
            }
        }
    }

    pub fn apply(&self, merged: &mut Merged) {
        for key in KEYS {
            let Some(inherited) = self.0.get(key.name()) else { continue };
            if merged.origin(key) != SetBy::Default {
                continue;
            }
            let value = match key {
                Key::K3sDisable => Value::List(inherited.values.clone()),
                _ => Value::Text(inherited.values.join(",")),
            };
            merged.set(key, value, SetBy::File { path: inherited.path.clone(), line: inherited.line });
        }
    }

    /// Saves the values for the time when this machine is in a cluster.
    pub fn save(&self, state_dir: &Path) -> Result<(), FsError> {
        match FILE.read(state_dir) {
            Known::Absent if self.0.is_empty() => Ok(()),
            Known::Yes(saved) if saved == *self => Ok(()),
            _ => fs::create_directory(state_dir, 0o700).and_then(|()| FILE.replace(state_dir, self)),
        }
    }
}

/// Whether the ledger shows that this machine is in a cluster. A damaged ledger counts as yes. A ledger that this
/// user may not read counts as no, because the saved values would be unreadable too.
fn is_in_cluster(state_dir: &Path) -> bool {
    match muster_sys::ledger::peek(state_dir) {
        Ok(record) => record.is_some_and(|record| {
            record.certificate.is_some() || record.data != muster_core::ledger::Data::None
        }),
        Err(_) => fs::read(&state_dir.join("ledger.json")).is_ok(),
    }
}

/// The value in the last file that has the flag.
fn last_value(key: Key, files: &[OperatorsFile], root: &Path) -> Option<InheritedValue> {
    let flag = key.name().trim_start_matches("k3s.");
    // Ignore two flags in drop-ins: k3s applies `disable` itself, and Muster refuses `data-dir` there.
    let skips_drop_ins = matches!(key, Key::K3sDisable | Key::K3sDataDir);
    let candidates = files.iter().filter(|file| !(skips_drop_ins && file.is_drop_in));
    let (file, value) = candidates.rev().find_map(|file| Some((file, file.keys.get(flag)?)))?;
    let mut values = texts(value);
    match key {
        Key::K3sClusterCidr | Key::K3sServiceCidr if !values.is_empty() => values = vec![networks(&values)],
        // k3s ignores a name that is no component.
        Key::K3sDisable => values.retain(|name| names::component(name).is_ok()),
        _ => {}
    }
    if values.is_empty() {
        return None;
    }
    Some(InheritedValue { values, path: without_root(&file.path, root), line: file.line_of(flag) })
}

fn without_root(path: &Path, root: &Path) -> PathBuf {
    Path::new("/").join(path.strip_prefix(root).unwrap_or(path))
}

/// The node name in the operator's `config.yaml`, and its line. `None` if that name does not apply: Muster's own
/// `node-name` is set, or this machine is already a member under another name.
pub fn node_name(k3s: &dyn K3sFiles, places: &Places, merged: &Merged) -> Option<(String, SetBy)> {
    let root = places.under_root(Path::new("/"));
    let files = k3s.operators_files(&root);
    let file = files.iter().rfind(|file| !file.is_drop_in && file.keys.contains_key("node-name"))?;
    if merged.get(Key::NodeName).is_some() {
        return None;
    }
    let name = texts(&file.keys["node-name"]).pop()?.to_ascii_lowercase();
    let config_on_disk = k3s.config(&root);
    let muster_wrote_other_name =
        |config: &ConfigFile| config.by_muster && config.node_name.as_ref() != Some(&name);
    let is_overruled = is_in_cluster(&places.under_root(merged.state_dir()))
        && config_on_disk.yes().is_some_and(muster_wrote_other_name);
    if is_overruled {
        return None;
    }
    Some((name, SetBy::File { path: without_root(&file.path, &root), line: file.line_of("node-name") }))
}
