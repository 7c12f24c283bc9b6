//! Finds out whether this server's k3s must run with `secrets-encryption`.

use super::Real;
use crate::config::K3sSettings;
use crate::core::{lock, server_url};
use crate::decide::K3sWanted;
use crate::gossip::Role;
use crate::k3s::encryption;
use crate::k3s::supervisor::SupervisorApi;
use crate::ledger::Data;

impl Real {
    /// The data decides. A member whose data cannot be seen keeps its flag.
    pub(super) fn encrypts(&self, settings: &K3sSettings) -> bool {
        let (paths, is_member) = (&self.k3s.paths, lock(&self.ledger).record().is_member_server());
        encryption::of_data(paths)
            .or_else(|| encryption::as_configured(paths).filter(|_| is_member))
            .unwrap_or_else(|| encryption::is_wanted(settings, paths))
    }

    /// The flag of the server through which this one joins. `None` unless a server joins without data.
    pub(super) async fn joins_encrypted(&self, wanted: &K3sWanted) -> Result<Option<bool>, String> {
        let K3sWanted::InCluster { role: Role::Server, server: Some(server), ca } = wanted else {
            return Ok(None);
        };
        let joins = matches!(lock(&self.ledger).record().data, Data::Joining { .. });
        if !joins || encryption::of_data(&self.k3s.paths).is_some() {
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
