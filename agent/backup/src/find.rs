//! Finds a backup on this machine, on another machine, or in the store (the bucket for backups).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow};
use muster_core::identity::BackupKey;
use muster_sys::edge::fs;
use muster_sys::edge::http::Http;

use super::store::Store;
use super::{BackupDir, exchange};

#[derive(Clone)]
pub struct Finder {
    pub backup_dir: BackupDir,
    pub key: BackupKey,
    pub store: Option<Arc<Store>>,
    pub http: Arc<Http>,
}

impl Finder {
    /// The path of a backup, fetched into `scratch` if this machine does not have it. The caller checks
    /// whether it is complete.
    pub async fn find(&self, id: &str, peers: &[SocketAddr], scratch: &Path) -> anyhow::Result<PathBuf> {
        match self.find_local(id)? {
            Some(path) => Ok(path),
            None => self.fetch_copy(id, peers, scratch).await,
        }
    }

    /// Like [`Finder::find`], but prefers a copy from a peer or the store, so that a test covers those copies.
    pub async fn find_preferring_remote(
        &self,
        id: &str,
        peers: &[SocketAddr],
        scratch: &Path,
    ) -> anyhow::Result<PathBuf> {
        let local_path = self.find_local(id)?;
        self.fetch_copy(id, peers, scratch).await.or_else(|error| local_path.ok_or(error))
    }

    fn find_local(&self, id: &str) -> anyhow::Result<Option<PathBuf>> {
        let path = self.backup_dir.path(id).with_context(|| format!("{id} is no name of a backup"))?;
        let exists =
            fs::known_there(&path).assume_absent("the backup is then fetched from elsewhere").is_some();
        Ok(exists.then_some(path))
    }

    /// Fetches a copy from the first of these peers that delivers it, or else from the store.
    pub async fn fetch_copy(
        &self,
        id: &str,
        peers: &[SocketAddr],
        scratch: &Path,
    ) -> anyhow::Result<PathBuf> {
        let file = scratch.join("backup");
        let mut last_error = anyhow!("no machine that answers has it");
        for peer in peers {
            fs::remove(&file)?;
            let to = fs::create_new(&file)?;
            match exchange::fetch(&self.http, *peer, id, &self.key, &self.backup_dir, to).await {
                Ok(()) => return Ok(file),
                Err(cause) => last_error = cause,
            }
        }
        let Some(store) = &self.store else { return Err(last_error) };
        let listed = store.list().await?;
        let stored = listed.into_iter().rev().find(|backup| backup.id == id);
        let stored = stored.with_context(|| format!("{last_error:#}, and it is not in the bucket"))?;
        self.backup_dir.ensure_room(stored.bytes)?;
        fs::remove(&file)?;
        let mut to = fs::create_new(&file)?;
        store.fetch(&stored, &mut to).await?;
        Ok(file)
    }
}
