//! The server's side of `muster kubeconfig --token-file`: offers the cluster's CAs in two files, which k3s serves
//! through a symlink. The token encrypts the files, and determines their secret names. They are in the run directory,
//! so no disk, backup or image has them. The file with the client CA also says whether backups fail, and whether the
//! administrators' role binding exists.

use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::identity::access::{AccessFile, AccessKey};
use muster_core::types::{Instant, Secret};
use muster_sys::edge::{clock, fs};
use zeroize::Zeroizing;

use super::{Admins, Authority, COMPLETE, DIRECTORY, find_admin_group};

/// How often the files are rewritten, because the CAs may have changed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Keeps k3s from listing the secret names. It is empty until both files are there, and then contains `COMPLETE`.
const INDEX: &str = "index.html";

/// Keeps the files up to date. Dropping it removes them, because a stopped Muster would miss a token rotation.
pub struct Offer {
    cluster: String,
    k3s_data_dir: PathBuf,
    directory: PathBuf,
    token: Option<Secret>,
    store_failure: Option<String>,
    bound_admin_group: Option<String>,
    refresh_at: Instant,
    is_failing: bool,
}

impl Offer {
    pub fn new(cluster: &str, k3s_data_dir: &Path, run_dir: &Path) -> Self {
        Self {
            cluster: cluster.to_owned(),
            k3s_data_dir: k3s_data_dir.to_owned(),
            directory: run_dir.join("access"),
            token: None,
            store_failure: None,
            bound_admin_group: None,
            refresh_at: Instant::ZERO,
            is_failing: false,
        }
    }

    /// Records why backups do not reach the bucket. The next `update` writes that into the files.
    pub fn note_store_failure(&mut self, cause: Option<&str>) {
        if self.store_failure.as_deref() != cause {
            self.store_failure = cause.map(str::to_owned);
            self.refresh_at = Instant::ZERO;
        }
    }

    /// Records the group in the administrators' role binding. The next `update` writes whether that group
    /// belongs to the current token.
    pub fn note_bound_admins(&mut self, group: Option<&str>) {
        if self.bound_admin_group.as_deref() != group {
            self.bound_admin_group = group.map(str::to_owned);
            self.refresh_at = Instant::ZERO;
        }
    }

    /// Writes the files for `token` and removes all others. `None` removes them all.
    pub fn update(&mut self, now: Instant, token: Option<Secret>) {
        if token == self.token && now < self.refresh_at {
            return;
        }

        let result = match &token {
            Some(token) => self.write_files(token),
            None => self.withdraw_except(&[]),
        };
        if let Err(error) = &result
            && !self.is_failing
        {
            tracing::warn!("this server cannot answer muster kubeconfig --token-file: {error:#}");
        }

        self.token = token;
        self.is_failing = result.is_err();
        self.refresh_at = now + if self.is_failing { RETRY_DELAY } else { REFRESH_INTERVAL };
    }

    fn write_files(&self, token: &Secret) -> anyhow::Result<()> {
        let key = &AccessKey::derive(token);
        // Remove an old token's files first, so that they are gone even if the new ones cannot be written.
        self.withdraw_except(&[AccessFile::ServerCa, AccessFile::ClientCa].map(|file| key.file_name(file)))?;

        let mut authority = Authority::read(&self.cluster, &self.k3s_data_dir)?;
        authority.store_failure.clone_from(&self.store_failure);
        let group = find_admin_group(&self.cluster, token);
        authority.admins = Some(Admins { is_bound: self.bound_admin_group.as_ref() == Some(&group), group });

        let index = self.directory.join(INDEX);
        fs::create_directory(&self.directory, 0o700)?;
        if fs::read(&index)?.is_none() {
            fs::write_volatile(&index, b"", 0o600)?;
        }

        self.write_sealed(key, AccessFile::ClientCa, &Zeroizing::new(serde_json::to_vec(&authority)?))?;
        self.write_sealed(key, AccessFile::ServerCa, authority.server_ca.as_bytes())?;
        fs::write_volatile(&index, COMPLETE, 0o600)?;

        let static_dir = self.k3s_data_dir.join("server/static");
        let link = static_dir.join(DIRECTORY);
        let target = fs::known_link(&link).assume_absent("an unreadable link is created again");
        if target.as_ref() != Some(&self.directory) {
            fs::create_directory(&static_dir, 0o700)?;
            fs::link_atomic(&self.directory, &link)?;
        }
        Ok(())
    }

    fn write_sealed(&self, key: &AccessKey, file: AccessFile, content: &[u8]) -> anyhow::Result<()> {
        let sealed = key.seal(file, content, clock::random()?);
        let path = self.directory.join(key.file_name(file).expose());
        fs::write_volatile(&path, &sealed, 0o600).map_err(|error| self.hide_name(&error))
    }

    /// Removes the offered files whose names are not in `kept_names`. If any go, it empties the index to mark the offer
    /// incomplete.
    fn withdraw_except(&self, kept_names: &[Secret]) -> anyhow::Result<()> {
        let mut names = fs::known_names(&self.directory).into_result()?.unwrap_or_default();
        names.retain(|name| name != INDEX && kept_names.iter().all(|kept| kept.expose() != name));
        if names.is_empty() {
            return Ok(());
        }

        for name in names {
            fs::remove(&self.directory.join(name)).map_err(|error| self.hide_name(&error))?;
        }
        Ok(fs::write_volatile(&self.directory.join(INDEX), b"", 0o600)?)
    }

    /// The error without the file's name, which is a secret.
    fn hide_name(&self, error: &fs::FsError) -> anyhow::Error {
        anyhow::anyhow!("cannot change a file in {}: {}", self.directory.display(), error.io().kind())
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        self.update(Instant::ZERO, None);
    }
}
