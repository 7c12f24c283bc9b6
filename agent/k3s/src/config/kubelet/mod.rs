//! Computes the configuration that the kubelet starts with, so that Muster's defaults can give way to whatever the
//! machine's owner has set.
//!
//! k3s writes its defaults into `kubelet.conf.d`, and copies there what the kubelet's flags `config` and `config-dir`
//! refer to. The kubelet merges all `*.conf` below that directory in the order of their paths, and then its flags.

mod copies;
mod flags;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use muster_config::files::yaml;
use muster_core::types::Secret;
use muster_sys::edge::fs::{self, FsError};
use serde_json::{Value, json};

pub use self::copies::{CONFIG_COPY, remove_stale_copies};
pub use self::flags::KubeletFlags;
use super::extra_files::text_for_k3s;
use super::place;
use super::render::WantedFile;
use crate::Paths;

pub const HEAD: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
pub const MEMORY_FILE: &str = "00-muster-memory.conf";
pub const PROVIDER_ID_FILE: &str = "00-muster-provider-id.conf";
pub const SHUTDOWN_FILE: &str = "05-muster.conf";
const DEFAULTS_FILES: [&str; 4] = ["00-k3s-defaults.conf", MEMORY_FILE, PROVIDER_ID_FILE, SHUTDOWN_FILE];

pub fn directory(paths: &Paths) -> PathBuf {
    paths.data_dir.join("agent/etc/kubelet.conf.d")
}

/// Writes one of Muster's drop-ins, with these YAML `fields`, into `kubelet.conf.d`.
pub(crate) fn put(paths: &Paths, name: &str, fields: &str) -> Result<(), FsError> {
    fs::create_directory(&paths.data_dir, 0o755)?;

    let content = Secret::new(format!("{HEAD}{fields}"));
    place::put(&[WantedFile { path: directory(paths).join(name), content, mode: 0o600 }]).map(drop)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layers {
    /// Every file. This includes k3s's defaults once k3s has run on this machine.
    All,
    /// Only the owner's settings, without the defaults of k3s and Muster.
    OperatorOnly,
}

/// The kubelet's merged configuration. It has no `Debug`, because a field may contain a password.
pub struct KubeletConfig {
    /// Named as in the kubelet's `/configz`. The kubelet's built-in defaults are left out.
    pub fields: Value,
    pub flags: KubeletFlags,
}

impl KubeletConfig {
    /// Computes the configuration with the kubelet flags that are in k3s's files now.
    pub fn read(paths: &Paths, layers: Layers) -> anyhow::Result<Self> {
        Self::compute(paths, KubeletFlags::read(paths)?, layers)
    }

    pub fn compute(paths: &Paths, flags: KubeletFlags, layers: Layers) -> anyhow::Result<Self> {
        let mut fields = json!({});
        for (name, source) in list_files(paths, &flags)? {
            if layers == Layers::OperatorOnly
                && DEFAULTS_FILES.iter().any(|default| name == Path::new(default))
            {
                continue;
            }
            let text = text_for_k3s(&source).into_result()?.unwrap_or_default();
            let documents = yaml::read_documents(&text).with_context(|| source.display().to_string())?;
            if let Some(first) = documents.into_iter().next() {
                merge_patch(&mut fields, first);
            }
        }

        flags.apply_to(&mut fields);
        Ok(Self { fields, flags })
    }

    /// Only the fields that the flags set. Flags win, so these are certain even if a file cannot be read.
    pub fn of_flags(flags: KubeletFlags) -> Self {
        let mut fields = json!({});
        flags.apply_to(&mut fields);
        Self { fields, flags }
    }

    pub fn feature_gate(&self, name: &str) -> Option<bool> {
        self.fields["featureGates"][name].as_bool()
    }

    pub fn list(&self, field: &str) -> &[Value] {
        self.fields[field].as_array().map_or(&[], Vec::as_slice)
    }
}

/// The files that the kubelet will read at its next start: path below `kubelet.conf.d` -> path of the source.
fn list_files(paths: &Paths, flags: &KubeletFlags) -> anyhow::Result<BTreeMap<PathBuf, PathBuf>> {
    let mut files = BTreeMap::new();
    collect_files(&directory(paths), Path::new(""), &mut files)?;

    // k3s's copies are renewed at the next start, so read their sources instead.
    for copy in copies::list_copies(paths, flags) {
        files.retain(|name, _| !name.starts_with(copy.name));
        match copy.source {
            Some(source) if copy.name == CONFIG_COPY => _ = files.insert(copy.name.into(), source),
            Some(source) => collect_files(&source, Path::new(copy.name), &mut files)?,
            None => {}
        }
    }
    Ok(files)
}

/// Adds every `*.conf` below `source` to `files`. Like the kubelet, it follows no link to a directory.
fn collect_files(source: &Path, name: &Path, files: &mut BTreeMap<PathBuf, PathBuf>) -> anyhow::Result<()> {
    let Some(entry) = fs::known_entry(source).into_result()? else { return Ok(()) };

    if entry.is_dir() {
        for child in fs::known_names(source).into_result()?.unwrap_or_default() {
            collect_files(&source.join(&child), &name.join(&child), files)?;
        }
    } else if name.to_string_lossy().ends_with(".conf") {
        files.insert(name.to_owned(), source.to_owned());
    }
    Ok(())
}

/// Applies a JSON merge patch (RFC 7386): maps are merged, `null` deletes, and anything else replaces.
fn merge_patch(target: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else {
        *target = patch;
        return;
    };
    let mut merged = target.as_object_mut().map(std::mem::take).unwrap_or_default();

    for (key, value) in patch {
        if value.is_null() {
            merged.remove(&key);
        } else {
            merge_patch(merged.entry(key).or_insert(Value::Null), value);
        }
    }
    *target = merged.into();
}

#[cfg(test)]
pub(super) mod tests;
