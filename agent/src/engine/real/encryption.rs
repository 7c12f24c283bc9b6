//! Finds out whether this server's k3s must run with `secrets-encryption`.

use super::Real;
use crate::config::K3sSettings;
use crate::core::{chain, lock, server_url};
use crate::decide::K3sWanted;
use crate::gossip::Role;
use crate::k3s::spec::K3sSpec;
use crate::k3s::supervisor::SupervisorApi;
use crate::k3s::{encryption, key_file};
use crate::ledger::Data;

impl Real {
    /// A server with keys keeps the flag, and so does a member whose data cannot be seen.
    pub(super) fn encrypts(&self, settings: &K3sSettings) -> bool {
        let (paths, is_member) = (&self.k3s.paths, lock(&self.ledger).record().is_member_server());
        let wanted = encryption::is_wanted(settings, paths);
        match encryption::has_keys(paths) {
            Some(has_keys) => has_keys || wanted,
            None => encryption::as_configured(paths).filter(|_| is_member).unwrap_or(wanted),
        }
    }

    /// Gives a joining server the cluster's flag, and keeps any server but a new cluster's first from making a key.
    pub(super) async fn with_clusters_keys(
        &self,
        spec: K3sSpec,
        wanted: &K3sWanted,
    ) -> Result<K3sSpec, String> {
        let joins = self.joins_encrypted(wanted).await?;
        let encrypts = joins.unwrap_or(spec.encrypts());
        let has_started = encryption::has_keys(&self.k3s.paths).is_some();
        if encrypts && (joins.is_some() || has_started) {
            key_file::prevent_own_key(&self.k3s.paths).map_err(|error| chain(&error))?;
        }
        Ok(spec.with_encryption(encrypts))
    }

    /// The flag of the server through which this one joins. `None` unless a server joins without data.
    async fn joins_encrypted(&self, wanted: &K3sWanted) -> Result<Option<bool>, String> {
        let K3sWanted::InCluster { role: Role::Server, server: Some(server), ca } = wanted else {
            return Ok(None);
        };
        let joins = matches!(lock(&self.ledger).record().data, Data::Joining { .. });
        if !joins || encryption::has_keys(&self.k3s.paths).is_some() {
            return Ok(None);
        }
        let base = server_url(*server);
        let shown = SupervisorApi::new(&self.http).cacerts(&base).await;
        let kept = self.k3s.permanent().filter(|kept| kept.is_of(ca));
        let shown =
            shown.yes().filter(|shown| shown.hash() == ca || kept.is_some_and(|kept| kept.has(shown.hash())));
        let shown = shown.ok_or_else(|| format!("{base} does not show the cluster's CA"))?;
        encryption::of_server(&self.http, &base, shown, &self.k3s.passwords.agent).await.map(Some)
    }
}
