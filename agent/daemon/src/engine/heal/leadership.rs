//! Moves etcd's leadership away from a server that is about to leave or reboot, so that no write waits for an
//! election.

use std::sync::Arc;

use muster_core::gossip::PeerView;
use muster_core::types::Known;
use muster_k3s::etcd::EtcdApi;
use muster_sys::edge::http::Http;
use tokio::sync::watch;

use crate::engine::k3s::{K3s, to_member_seen};

/// Moves the leadership if this server has it. A failure costs one election, so it is only logged.
pub(in crate::engine) async fn hand_over(
    http: &Http,
    k3s: &K3s,
    own_name: &str,
    peers: &watch::Receiver<Arc<PeerView>>,
) {
    let Known::Yes(etcd) = EtcdApi::local(http, &k3s.paths) else { return };

    if k3s.settings.datastore.is_none()
        && let Err(error) = transfer(&etcd, own_name, peers).await
    {
        tracing::warn!(%error, "etcd's leadership was not moved before this server stops");
    }
}

async fn transfer(
    etcd: &EtcdApi<'_>,
    own_name: &str,
    peers: &watch::Receiver<Arc<PeerView>>,
) -> anyhow::Result<()> {
    let members = etcd.members().await?;
    let find_id = |name: &str| {
        members.iter().find(|listed| to_member_seen(listed).node == name).map(|listed| listed.id)
    };
    if etcd.state().await?.leader != find_id(own_name) {
        return Ok(());
    }

    let view = peers.borrow().clone();
    let candidates = view.live().filter(|claim| claim.serves() && find_id(&claim.name).is_some());
    // Prefer a server that is not about to go itself.
    let successor = candidates.min_by_key(|claim| claim.is_departing());

    match successor.and_then(|claim| find_id(&claim.name)) {
        Some(id) => etcd.move_leader(id).await,
        None => Ok(()),
    }
}
