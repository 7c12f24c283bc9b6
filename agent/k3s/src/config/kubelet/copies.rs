//! Manages k3s's copies of the file and the directory that the kubelet's `config` and `config-dir` flags refer to.
//!
//! k3s copies them at every start, and never deletes anything. So a copy would stay in force after its flag or its
//! source has gone.

use std::path::{Path, PathBuf};

use muster_sys::edge::fs;

use super::{KubeletFlags, directory};
use crate::Paths;

pub const CONFIG_COPY: &str = "10-cli-config.conf";
const DIRECTORY_COPY: &str = "20-cli-config-dir";

pub(super) struct K3sCopy {
    pub(super) name: &'static str,
    /// `None` if k3s copies nothing there at its next start.
    pub(super) source: Option<PathBuf>,
}

/// The copies that k3s manages in the kubelet's drop-in directory.
pub(super) fn list_copies(paths: &Paths, flags: &KubeletFlags) -> Vec<K3sCopy> {
    let directory = directory(paths);

    let mut copies = Vec::new();
    for (flag, name) in [("config", CONFIG_COPY), ("config-dir", DIRECTORY_COPY)] {
        // An empty value counts as no flag. k3s does not start with it, and so copies nothing.
        let flag_value = flags.last_value(flag).filter(|path| !path.is_empty());
        match flag_value.map(|path| paths.root.join(path.trim_start_matches('/'))) {
            // The operator has put the original where the copy would be, so it must not be treated as a copy.
            Some(source) if source.starts_with(directory.join(name)) => {}
            Some(source) if !source.starts_with(&directory) => {
                copies.push(K3sCopy { name, source: Some(source) })
            }
            // No flag, or a source that is already in the kubelet's directory.
            _ => copies.push(K3sCopy { name, source: None }),
        }
    }
    copies
}

/// Moves stale copies aside rather than deleting them, because an operator may have edited them. Call it just
/// before k3s starts. Returns the new paths of the copies that k3s will not make again.
pub fn remove_stale_copies(paths: &Paths) -> anyhow::Result<Vec<PathBuf>> {
    let directory = directory(paths);

    let mut unused = Vec::new();
    for K3sCopy { name, source } in list_copies(paths, &KubeletFlags::read(paths)?) {
        let copy = directory.join(name);
        // k3s overwrites the single file. It only adds to the directory, so that is always moved aside.
        let is_overwritten = name == CONFIG_COPY && source.is_some();
        if is_overwritten || fs::known_there(&copy).into_result()?.is_none() {
            continue;
        }

        let aside = directory.with_file_name(format!("muster-unused-{name}"));
        move_aside(&copy, &aside)?;
        if source.is_none() {
            unused.push(aside);
        }
    }
    Ok(unused)
}

/// Moves `from` to `to`, merging directories. Files already in `to` stay, unless a new file has the same name.
fn move_aside(from: &Path, to: &Path) -> anyhow::Result<()> {
    match (is_directory(from)?, is_directory(to)?) {
        (true, true) => {
            for name in fs::known_names(from).into_result()?.unwrap_or_default() {
                move_aside(&from.join(&name), &to.join(&name))?;
            }
            return Ok(fs::remove_tree(from)?);
        }
        (false, true) => fs::remove_tree(to)?,
        (_, false) => fs::remove(to)?,
    }
    Ok(fs::rename(from, to)?)
}

/// Whether the path itself is a directory. A link is not followed, so that the link is what gets moved.
fn is_directory(path: &Path) -> anyhow::Result<bool> {
    Ok(fs::known_entry(path).into_result()?.is_some_and(|entry| entry.is_dir()))
}
