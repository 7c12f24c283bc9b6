//! A server's own copy of the record of issued kubeconfigs. The command leaves one file for each kubeconfig, because it
//! also runs while Muster or the API is down. Only the service writes the copy itself.

use std::path::{Path, PathBuf};

use anyhow::Context;
use muster_core::identity::issued::IssuedKubeconfig;
use muster_sys::edge::fs::state::{LEARNED_AGAIN, StateFile};
use muster_sys::edge::fs::{self, FsError};

pub const COPY: StateFile<Vec<IssuedKubeconfig>> = StateFile::json("kubeconfigs.json", LEARNED_AGAIN);
const PENDING_DIRECTORY: &str = "new-kubeconfigs";

fn pending_path(state_dir: &Path, issued: &IssuedKubeconfig) -> PathBuf {
    state_dir.join(PENDING_DIRECTORY).join(format!("{}-{}.json", issued.key(), issued.issued_unix))
}

pub fn add_pending(state_dir: &Path, issued: &IssuedKubeconfig) -> anyhow::Result<()> {
    fs::create_directory(&state_dir.join(PENDING_DIRECTORY), 0o700)?;
    Ok(fs::write_atomic(&pending_path(state_dir, issued), &serde_json::to_vec(issued)?, 0o600)?)
}

/// The kubeconfigs that were issued here, and that the service has not yet taken into its copy.
pub fn read_pending(state_dir: &Path) -> anyhow::Result<Vec<IssuedKubeconfig>> {
    let directory = state_dir.join(PENDING_DIRECTORY);
    let names = fs::known_names(&directory).into_result()?.unwrap_or_default();
    let mut pending = Vec::new();
    for path in names.iter().filter(|name| name.ends_with(".json")).map(|name| directory.join(name)) {
        if let Some(bytes) = fs::read(&path)? {
            let advice = || format!("{} is damaged; delete it", path.display());
            pending.push(serde_json::from_slice(&bytes).with_context(advice)?);
        }
    }
    Ok(pending)
}

pub fn remove_pending(state_dir: &Path, issued: &IssuedKubeconfig) -> Result<(), FsError> {
    fs::remove(&pending_path(state_dir, issued))
}
