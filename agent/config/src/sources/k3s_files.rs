//! What the loader needs from k3s's own files. The crate that knows their formats reads them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_core::config::k3s_flags::plain_key;
use muster_core::k3s::ConfigFile;
use muster_core::types::{CaHash, Known};
use serde_json::Value;

/// k3s's files beneath a root. The defaults are those of a machine on which k3s has never been installed.
pub trait K3sFiles: Sync {
    /// `config.yaml` as it is on disk.
    fn config(&self, _root: &Path) -> Known<ConfigFile> {
        Known::Absent
    }

    /// The operator's files. A later one wins.
    fn operators_files(&self, _root: &Path) -> Vec<OperatorsFile> {
        Vec::new()
    }

    /// The flags that the cluster with this CA keeps for life. `None` until one of its servers has run here.
    fn permanent_flags(&self, _root: &Path, _state: &Path, _ca: &CaHash) -> Option<PermanentFlags> {
        None
    }
}

/// The k3s flags that a cluster keeps for life, with their values.
pub type PermanentFlags = BTreeMap<String, String>;

/// One of the permanent flags if the cluster uses an external database. It is recorded without a value, because
/// the database's address may change.
pub const DATABASE_FLAG: &str = "datastore-endpoint";

pub struct NoK3sFiles;

impl K3sFiles for NoK3sFiles {}

/// A readable file in which an operator sets k3s's flags.
#[derive(Clone, PartialEq)]
pub struct OperatorsFile {
    pub path: PathBuf,
    pub keys: BTreeMap<String, Value>,
    pub is_drop_in: bool,
    pub text: String,
}

impl OperatorsFile {
    /// Whether it has `key+`, which adds to the value of the earlier files instead of replacing it.
    pub fn appends(&self, key: &str) -> bool {
        let appending = format!("{key}+");
        self.text.lines().any(|line| line.split('#').next().is_some_and(|line| line.contains(&appending)))
    }

    /// The line that sets a flag, counted from 1. Failing that, the first line that mentions it, or else line 1.
    pub fn line_of(&self, flag: &str) -> usize {
        let mentions_flag =
            |line: &str| !line.starts_with('#') && line.to_ascii_lowercase().replace('_', "-").contains(flag);
        let exact = self.text.lines().position(|line| line.split(':').next().map(plain_key) == Some(flag));
        exact.or_else(|| self.text.lines().position(mentions_flag)).unwrap_or(0) + 1
    }
}

/// The items of a list. Any other value counts as a list of one.
pub fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter()
}
