//! Merges the sources: every key with its last value and the origin of that value.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use super::check::words::canonical_spelling;
use super::keys::{Key, Value};

/// The values that one file sets, each with its line.
pub type Fragment = BTreeMap<Key, (Value, usize)>;

/// The origin of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetBy {
    File {
        path: PathBuf,
        /// The line of the key, counted from 1.
        line: usize,
    },
    /// A parameter on the kernel's command line.
    Kernel(String),
    Environment(String),
    /// A flag of the command line.
    Flag(String),
    /// The settings that the cluster has imported from its servers' files.
    Imported,
    /// The revision of the cluster-wide settings with this number.
    Revision(u64),
    /// This machine's exceptions from the cluster-wide settings.
    Override,
    /// A value that the cluster keeps for life.
    Cluster,
    Default,
}

impl SetBy {
    /// Whether the value is a default of Muster or of the image.
    pub fn is_default(&self) -> bool {
        match self {
            SetBy::File { path, .. } => path.starts_with("/usr/lib/muster"),
            other => *other == SetBy::Default,
        }
    }
}

impl fmt::Display for SetBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SetBy::File { path, line } => write!(f, "{}:{line}", path.display()),
            SetBy::Kernel(name) => write!(f, "kernel parameter {name}"),
            SetBy::Environment(name) => write!(f, "environment {name}"),
            SetBy::Flag(name) => write!(f, "flag {name}"),
            SetBy::Imported => f.write_str("the cluster's import"),
            SetBy::Revision(number) => write!(f, "revision {number}"),
            SetBy::Override => f.write_str("/etc/muster/override.toml"),
            SetBy::Cluster => f.write_str("the running cluster"),
            SetBy::Default => f.write_str("default"),
        }
    }
}

#[derive(Clone, PartialEq)]
pub(super) struct SourcedValue {
    pub(super) value: Value,
    pub(super) origin: SetBy,
}

#[derive(Clone, PartialEq)]
pub struct Merged {
    values: BTreeMap<Key, SourcedValue>,
    /// The values that later sources have replaced, the first source first.
    replaced: BTreeMap<Key, Vec<SourcedValue>>,
}

impl Default for Merged {
    fn default() -> Self {
        let default_entry =
            |key: &Key| Some((*key, SourcedValue { value: key.default()?, origin: SetBy::Default }));
        Self { values: Key::ALL.iter().filter_map(default_entry).collect(), replaced: BTreeMap::new() }
    }
}

impl Merged {
    /// Whether this machine never becomes a server: the worker token is enough for it.
    pub(super) fn is_never_server(&self) -> bool {
        matches!(self.text(Key::Role), Some("agent" | "balancer"))
    }

    pub(super) fn state_dir(&self) -> &Path {
        Path::new(self.text(Key::StateDir).unwrap_or_default())
    }

    /// Applies a file. Each key replaces the earlier value completely, even a list or table, so every value
    /// has one source.
    pub(super) fn apply_file(&mut self, path: &Path, fragment: Fragment) {
        for (key, (value, line)) in fragment {
            self.set(key, value, SetBy::File { path: path.to_owned(), line });
        }
    }

    /// Sets one value, trims it, and normalises the case of keywords.
    pub(super) fn set(&mut self, key: Key, value: Value, origin: SetBy) {
        let value = match value {
            Value::Text(text) => Value::Text(canonical_spelling(key, trimmed(text))),
            // A program's arguments stay unchanged.
            Value::List(items) if key != Key::DiscoveryExecCommand => {
                Value::List(items.into_iter().map(|item| canonical_spelling(key, trimmed(item))).collect())
            }
            value => value,
        };
        let earlier = self.values.insert(key, SourcedValue { value, origin });
        self.replaced.entry(key).or_default().extend(earlier);
    }

    /// Replaces or removes a key's value. Unlike [`Self::set`], it does not remember the old value as a layer.
    pub(super) fn reset(&mut self, key: Key, replacement: Option<SourcedValue>) {
        match replacement {
            Some(value) => self.values.insert(key, value),
            None => self.values.remove(&key),
        };
    }

    /// Every value that a key was given. The last one counts.
    pub(super) fn list_layers(&self, key: Key) -> Vec<&SourcedValue> {
        self.replaced.get(&key).into_iter().flatten().chain(self.get(key)).collect()
    }

    pub(super) fn get(&self, key: Key) -> Option<&SourcedValue> {
        self.values.get(&key)
    }

    pub(super) fn text(&self, key: Key) -> Option<&str> {
        match self.values.get(&key) {
            Some(SourcedValue { value: Value::Text(text), .. }) => Some(text),
            _ => None,
        }
    }

    pub(super) fn whole_number(&self, key: Key) -> Option<u64> {
        match self.values.get(&key) {
            Some(SourcedValue { value: Value::Whole(number), .. }) => Some(*number),
            _ => None,
        }
    }

    pub(super) fn list(&self, key: Key) -> &[String] {
        match self.values.get(&key) {
            Some(SourcedValue { value: Value::List(items), .. }) => items,
            _ => &[],
        }
    }

    pub(super) fn table(&self, key: Key) -> BTreeMap<String, serde_json::Value> {
        match self.values.get(&key) {
            Some(SourcedValue { value: Value::Table(table), .. }) => table.clone(),
            _ => BTreeMap::new(),
        }
    }

    pub(super) fn origin(&self, key: Key) -> SetBy {
        self.values.get(&key).map_or(SetBy::Default, |value| value.origin.clone())
    }
}

/// Trims a value. Only a path may end in a space.
fn trimmed(text: String) -> String {
    if text.starts_with('/') { text } else { text.trim().to_owned() }
}
