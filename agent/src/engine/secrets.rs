//! Chooses the flags that k3s needs to match its cluster even if this machine's settings differ, above all
//! `secrets-encryption`. "Keys" are the encryption keys for Secrets.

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
    pub(super) fn follow_k3s_file(&mut self) {
        if !self.loaded.set_k3s_file(own::read_users_file(&self.k3s.paths)) {
            return;
        }
        self.settings.k3s = self.loaded.settings.k3s.clone();
        self.k3s.settings = self.loaded.settings.k3s.clone();
        // The backup's settings were merged with the old file, so drop them. A restore under way reads them again.
        self.reset.settings = None;
    }

    /// The settings for k3s, without the changes that are held back because they need more than a restart.
    pub(crate) fn k3s_settings(&self, wanted: &K3sWanted) -> K3sSettings {
        let mut settings = self.reset.settings.as_ref().unwrap_or(&self.settings.k3s).clone();
        if self.joins() {
            // k3s admits a server only with the cluster's values. An allowed change follows afterwards.
            settings.allow_change.clear();
        }
        if let K3sWanted::InCluster { role, .. } = wanted
            && let Some(role) = K3sRole::of(*role)
        {
            self.k3s.hold(&mut settings, role);
        }
        settings
    }

    fn joins(&self) -> bool {
        matches!(lock(&self.ledger).record().data, Data::Joining { role: Role::Server, .. })
    }

    /// Whether k3s gets `secrets-encryption`. A server with keys keeps the flag whatever the settings say, and a
    /// member whose data cannot be seen keeps its configured value.
    pub(crate) fn encrypts(&self, settings: &K3sSettings) -> bool {
        let (paths, is_member) = (&self.k3s.paths, lock(&self.ledger).record().is_member_server());
        let wanted = encryption::is_wanted(settings, paths);
        match encryption::has_keys(paths) {
            Some(has_keys) => has_keys || wanted,
            None => encryption::as_configured(paths).filter(|_| is_member).unwrap_or(wanted),
        }
    }

    /// Sets `secrets-encryption` as the cluster needs it, and keeps any server but a new cluster's first from
    /// making a key. `joins` says whether the cluster that this server joins encrypts.
    pub(crate) fn with_clusters_keys(&self, spec: K3sSpec, joins: Option<bool>) -> anyhow::Result<K3sSpec> {
        let has_started = encryption::has_keys(&self.k3s.paths).is_some();
        let is_fresh = !has_started && !lock(&self.ledger).record().is_member_server();
        if joins.is_none() && is_fresh && spec.role == K3sRole::Server && self.database.is_used() {
            return self.with_keys_of_database(spec);
        }
        let encrypts = joins.unwrap_or(spec.encrypts());
        if encrypts && spec.role == K3sRole::Server && (joins.is_some() || has_started) {
            key_file::prevent_own_key(&self.k3s.paths)?;
        }
        Ok(spec.with_encryption(encrypts))
    }

    /// Without a server to ask, the database shows whether the cluster is new, and whether it encrypts.
    fn with_keys_of_database(&self, spec: K3sSpec) -> anyhow::Result<K3sSpec> {
        let (paths, database) = (&self.k3s.paths, self.database.seen(clock::now()));
        let by_default = encryption::is_wanted_when_new(&self.settings.k3s, paths);
        // The default does no harm here, because k3s is not started while the database does not answer.
        let Known::Yes(database) = database else { return Ok(spec.with_encryption(by_default)) };

        let encrypts = spec.encrypts() || database.encrypts.unwrap_or(by_default);
        if encrypts && database.keys == Keys::Saved {
            key_file::prevent_own_key(paths)?;
        }
        Ok(spec.with_encryption(encrypts))
    }

    /// Asks the server through which this one joins for its flags, and returns whether it encrypts Secrets.
    /// `None` unless a server joins without data.
    pub(crate) async fn fetch_cluster_flags(&mut self, wanted: &K3sWanted) -> anyhow::Result<Option<bool>> {
        let K3sWanted::InCluster { role: Role::Server, server: Some(server), ca } = wanted else {
            return Ok(None);
        };
        if !self.joins() || encryption::has_keys(&self.k3s.paths).is_some() {
            return Ok(None);
        }
        let base = server_url(*server);
        let shown = SupervisorApi::new(&self.http).cacerts(&base).await;
        let kept = self.k3s.permanent().filter(|kept| kept.is_of(ca));
        let shown =
            shown.yes().filter(|shown| shown.hash() == ca || kept.is_some_and(|kept| kept.has(shown.hash())));
        let shown = shown.with_context(|| format!("{base} does not show the cluster's CA"))?;
        let flags = encryption::of_server(&self.http, &base, shown, &self.k3s.passwords.agent).await?;
        self.k3s.join_with(flags.held);
        Ok(Some(flags.encrypts))
    }
}
