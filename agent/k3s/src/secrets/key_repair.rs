//! Repairs a cluster whose servers each made their own key for Secrets.
//!
//! The keys cannot be merged into one key file, because they all have the same name. Instead each server rewrites,
//! unencrypted, the Secrets that it can read. It gives up its key only when no Secret is encrypted any more.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use muster_core::types::Known;
use muster_kube::secrets::{REPAIR_SECRET_PREFIX, system_secrets};
use muster_kube::{DeleteIf, KubeApi, KubeError};
use muster_sys::edge::{clock, fs};
use serde_json::json;

use super::encryption::EncryptionApi;
use super::key_file::{self, ANNOTATION, ENCRYPTED, KeyFile};
use crate::Paths;
use crate::etcd::EtcdReader;

/// The port of the API server itself. It answers even while an undecryptable Secret keeps k3s from being ready.
pub const API_SERVER_PORT: u16 = 6444;
/// The API server reads its key file once a minute.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(150);
const RELOAD_POLL: Duration = Duration::from_secs(2);
/// Where etcd has the Secrets, and the first key after them.
const SECRETS_PREFIX: &str = "/registry/secrets/";
const SECRETS_END: &str = "/registry/secrets0";

pub enum Repaired {
    /// These Secrets, as `namespace/name`, are still encrypted. This server keeps its key.
    Partly(Vec<String>),
    /// No Secret is encrypted. This file has a copy of the server's former key.
    Fully(PathBuf),
}

pub struct KeyRepair<'a> {
    pub paths: &'a Paths,
    pub node: &'a str,
    pub supervisor: EncryptionApi<'a>,
    pub api: KubeApi<'a>,
    pub etcd: EtcdReader<'a>,
}

impl KeyRepair<'_> {
    /// Runs the repair. It may be interrupted and repeated at any point.
    ///
    /// # Errors
    /// When this server has no key of its own, or k3s does not answer. No key is lost then.
    pub async fn run(&self, print_progress: impl Fn(&str)) -> anyhow::Result<Repaired> {
        let local_keys = self.read_unshared_keys().await?;
        fs::write_atomic(&key_file::path(self.paths), local_keys.into_decrypt_only().as_bytes(), 0o600)?;
        print_progress("Waiting up to a minute until this server writes Secrets unencrypted.");
        self.await_reload().await?;
        print_progress("Rewriting the Secrets that this server can read.");
        for secret in self.list_encrypted().await? {
            self.rewrite(&secret).await?;
        }
        let still_encrypted = self.list_encrypted().await?;
        if !still_encrypted.is_empty() {
            return Ok(Repaired::Partly(still_encrypted));
        }
        // Publish on the Node that this server has no keys any more.
        let patch = json!({ "metadata": { "annotations": { ANNOTATION: key_file::state_without_keys() } } });
        self.api.merge_node(self.node, patch, /* uid: */ None).await?;
        Ok(Repaired::Fully(key_file::set_keys_aside(self.paths)?))
    }

    /// This server's key file, if k3s made it here and the datastore does not have it.
    async fn read_unshared_keys(&self) -> anyhow::Result<KeyFile> {
        let local_file = KeyFile::read(self.paths);
        let state = key_file::state(self.paths).into_result()?;
        let was_never_rotated = state.is_some_and(|state| state.is_start());
        let local_file = match local_file {
            Known::Yes(local_file) if was_never_rotated && local_file.keys().next().is_some() => local_file,
            Known::Unknown(unread) => bail!("{unread}. Nothing was changed"),
            _ => bail!("this server has no key of its own, so it needs no repair. Nothing was changed"),
        };

        let stored = self.supervisor.stored_keys().await;
        let stored = stored.map_err(|cause| anyhow::anyhow!("{cause}. Nothing was changed"))?;
        let is_in_datastore = stored.is_some_and(|stored| {
            stored.keys().any(|key| local_file.keys().any(|local_key| local_key == key))
        });
        ensure!(
            !is_in_datastore,
            "this server has the cluster's key, so it needs no repair. Nothing was changed"
        );
        Ok(local_file)
    }

    /// Waits until the API server has reloaded its key file, by writing a test Secret until etcd has it
    /// unencrypted.
    async fn await_reload(&self) -> anyhow::Result<()> {
        let name = format!("{REPAIR_SECRET_PREFIX}{}", self.node);
        let etcd_key = format!("{SECRETS_PREFIX}kube-system/{name}");
        let deadline = clock::now() + RELOAD_TIMEOUT;
        loop {
            // One that an interrupted repair has left behind says nothing about how Secrets are written now.
            let was_just_written = self.api.create_empty_secret(&name).await?;

            // Look for a plain value, and not for the lack of an encrypted one, because Muster's cleanup may have
            // deleted the Secret. The range from `etcd_key` to `range_end` has only that one key.
            let range_end = format!("{etcd_key}\0");
            let plain_entries =
                self.etcd.keys_where(&etcd_key, &range_end, |value| !value.starts_with(ENCRYPTED)).await?;
            unless_refused(self.api.delete(&system_secrets(), &name, DeleteIf::Exists).await.map(drop))?;
            if was_just_written && !plain_entries.is_empty() {
                return Ok(());
            }
            ensure!(clock::now() < deadline, "k3s does not load its key file. See journalctl -u k3s");
            tokio::time::sleep(RELOAD_POLL).await;
        }
    }

    /// Lists the encrypted Secrets from etcd, because the API cannot list Secrets while one is unreadable.
    async fn list_encrypted(&self) -> anyhow::Result<Vec<String>> {
        let keys =
            self.etcd.keys_where(SECRETS_PREFIX, SECRETS_END, |value| value.starts_with(ENCRYPTED)).await?;
        Ok(keys.iter().filter_map(|key| key.strip_prefix(SECRETS_PREFIX)).map(str::to_owned).collect())
    }

    /// Writes a Secret back unchanged, which stores it unencrypted. If that is refused, the next listing still
    /// finds it.
    async fn rewrite(&self, secret: &str) -> anyhow::Result<()> {
        let (namespace, name) = secret.split_once('/').context("a Secret has no namespace")?;
        Ok(unless_refused(self.api.rewrite_secret(namespace, name).await)?)
    }
}

/// The API refuses every request for a Secret that it cannot decrypt.
fn unless_refused(result: Result<(), KubeError>) -> Result<(), KubeError> {
    match result {
        Err(KubeError::Status { .. }) => Ok(()),
        result => result,
    }
}
