//! Chooses the flags that k3s needs to match its cluster even if this machine's settings differ, above all
//! `secrets-encryption`. "Keys" are the encryption keys for Secrets. k3s generates a key if its key file is
//! missing, but every server of an existing cluster must use that cluster's keys.

use anyhow::Context as _;
use muster_core::config::K3sSettings;
use muster_core::database::Keys;
use muster_core::decide::K3sWanted;
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Data;
use muster_core::types::{Known, lock, server_url};
use muster_k3s::config::own;
use muster_k3s::config::spec::K3sSpec;
use muster_k3s::secrets::{encryption, key_file};
use muster_k3s::supervisor::SupervisorApi;
use muster_sys::edge::clock;

use crate::engine::RealWorld;

impl RealWorld {
    /// Reloads k3s's settings if the operator has edited `config.yaml`.
    pub(super) fn reload_k3s_file_if_edited(&mut self) {
        if !self.loaded.set_k3s_file(own::read_operators_file(&self.k3s.paths)) {
            return;
        }
        self.settings.k3s = self.loaded.settings.k3s.clone();
        self.k3s.settings = self.loaded.settings.k3s.clone();
        // Drop the settings of a restored backup, which were merged with the old file. A restore reads them again.
        self.reset.settings = None;
    }

    /// The settings for k3s, without the changes that are held back because they need more than a restart.
    pub(crate) fn k3s_settings(&self, wanted: &K3sWanted) -> K3sSettings {
        let mut settings = self.reset.settings.as_ref().unwrap_or(&self.settings.k3s).clone();
        if self.is_joining_as_server() {
            // k3s admits a server only with the cluster's values, so hold back even the changes that are allowed.
            settings.allow_change.clear();
        }
        if let K3sWanted::InCluster { role, .. } = wanted
            && let Some(role) = K3sRole::of(*role)
        {
            self.k3s.revert_permanent_changes(&mut settings, role);
        }
        settings
    }

    fn is_joining_as_server(&self) -> bool {
        matches!(lock(&self.ledger).record().data, Data::Joining { role: Role::Server, .. })
    }

    /// Whether k3s gets `secrets-encryption`.
    pub(crate) fn should_encrypt_secrets(&self, settings: &K3sSettings) -> bool {
        let paths = &self.k3s.paths;
        let is_member = lock(&self.ledger).record().is_member_server();
        let wanted = encryption::is_wanted(settings, paths);
        match encryption::has_keys(paths) {
            // A server with keys keeps the flag, whatever the settings say.
            Some(has_keys) => has_keys || wanted,
            // The data directory does not show whether there are keys, so a member keeps the flag as it is.
            None if is_member => encryption::as_configured(paths).unwrap_or(wanted),
            None => wanted,
        }
    }

    /// Sets `secrets-encryption` as the cluster needs it, and lets only a new cluster's first server generate a key.
    /// `peer_encrypts` is the flag of the server through which this machine joins, or `None` if it is not joining.
    pub(crate) fn with_clusters_keys(
        &self,
        spec: K3sSpec,
        peer_encrypts: Option<bool>,
    ) -> anyhow::Result<K3sSpec> {
        // `has_keys` is `None` until a k3s server has started on this disk.
        let has_started = encryption::has_keys(&self.k3s.paths).is_some();
        let is_first_start = !has_started && !lock(&self.ledger).record().is_member_server();
        let is_server = spec.role == K3sRole::Server;
        let is_joining = peer_encrypts.is_some();
        if is_server && is_first_start && !is_joining && self.database.is_used() {
            return self.with_keys_of_database(spec);
        }
        let encrypts = peer_encrypts.unwrap_or(spec.encrypts());
        let cluster_exists = is_joining || has_started;
        if encrypts && is_server && cluster_exists {
            key_file::prevent_key_generation(&self.k3s.paths)?;
        }
        Ok(spec.with_encryption(encrypts))
    }

    /// Without a server to ask, the external database shows whether the cluster is new, and whether it encrypts.
    fn with_keys_of_database(&self, spec: K3sSpec) -> anyhow::Result<K3sSpec> {
        let paths = &self.k3s.paths;
        let database = self.database.seen(clock::now());
        let by_default = encryption::is_wanted_when_new(&self.settings.k3s, paths);
        // The default does no harm here, because k3s is not started while the database does not answer.
        let Known::Yes(database) = database else { return Ok(spec.with_encryption(by_default)) };

        let encrypts = spec.encrypts() || database.encrypts_secrets.unwrap_or(by_default);
        if encrypts && database.keys == Keys::Saved {
            key_file::prevent_key_generation(paths)?;
        }
        Ok(spec.with_encryption(encrypts))
    }

    /// Fetches and adopts the flags of the server through which this machine joins, and returns whether that server
    /// encrypts Secrets. `None` unless this machine joins as a server, and has no data yet.
    pub(crate) async fn fetch_cluster_flags(&mut self, wanted: &K3sWanted) -> anyhow::Result<Option<bool>> {
        let K3sWanted::InCluster { role: Role::Server, server: Some(server), ca } = wanted else {
            return Ok(None);
        };
        if !self.is_joining_as_server() || encryption::has_keys(&self.k3s.paths).is_some() {
            return Ok(None);
        }
        let base = server_url(*server);
        let served_ca = SupervisorApi::new(&self.http).cacerts(&base).await;
        // Trust the CA that the cluster was created with, or one that a rotation has added since.
        let saved_values = self.k3s.permanent().filter(|saved| saved.is_of(ca));
        let trusted_ca = served_ca.yes().filter(|served| {
            served.hash() == ca || saved_values.is_some_and(|saved| saved.has_ca(served.hash()))
        });
        let trusted_ca = trusted_ca.with_context(|| format!("{base} does not show the cluster's CA"))?;
        let flags =
            encryption::fetch_server_flags(&self.http, &base, trusted_ca, &self.k3s.passwords.agent).await?;
        self.k3s.adopt_server_flags(flags.manual_change_flags);
        Ok(Some(flags.encrypts))
    }
}

#[cfg(test)]
mod tests;
