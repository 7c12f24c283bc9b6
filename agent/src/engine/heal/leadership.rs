//! Moves etcd's leadership away from a server that is about to leave or reboot, so that no write waits for an
//! election.

use muster_core::types::Known;
use muster_k3s::etcd::EtcdApi;

use crate::engine::Real;
use crate::engine::k3s::member;

impl Real {
    /// A failure costs one election, so it is only logged.
    pub(in crate::engine) async fn pass_leadership_on(&self) {
        let Known::Yes(etcd) = EtcdApi::local(&self.http, &self.k3s.paths) else { return };

        if self.settings.k3s.datastore.is_none()
            && let Err(error) = self.transfer_leadership(&etcd).await
        {
            tracing::warn!(%error, "etcd's leadership was not moved before this server stops");
        }
    }

    async fn transfer_leadership(&self, etcd: &EtcdApi<'_>) -> anyhow::Result<()> {
        let members = etcd.members().await?;
        let find_id = |name: &str| members.iter().find(|one| member(one).node == name).map(|one| one.id);
        if etcd.state().await?.leader != find_id(&self.node.name) {
            return Ok(());
        }

        let view = self.view.borrow().clone();
        let candidates = view.live().filter(|claim| claim.serves() && find_id(&claim.name).is_some());
        let successor = candidates.min_by_key(|claim| claim.is_departing());

        match successor.and_then(|claim| find_id(&claim.name)) {
            Some(id) => etcd.move_leader(id).await,
            None => Ok(()),
        }
    }
}
