//! Asks the other machines which backups they have, because gossip carries only each machine's newest backup.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use muster_backup::exchange;
use muster_client::cli::runtime;
use muster_core::config::Settings;
use muster_core::status::{AgentKind, Status, StatusPeer};
use muster_sys::edge::http::Http;
use tokio::task::JoinSet;

#[derive(Default)]
pub(super) struct Copies {
    ids_by_machine: BTreeMap<String, Vec<String>>,
    /// The machines that may have backups, and have not said which.
    pub(super) unknown: Vec<String>,
}

impl Copies {
    /// Asks the peers for the IDs of their backups. `own_ids` are this machine's.
    pub(super) fn collect(
        settings: &Settings,
        status: &Status,
        own_ids: Vec<String>,
    ) -> anyhow::Result<Self> {
        let mut copies = Self::default();
        copies.ids_by_machine.insert(status.node.name.clone(), own_ids);
        let Some(key) = settings.backup_key() else { return Ok(copies) };

        // A `quiet` peer only polls the members from time to time, and does not gossip.
        let may_have_copies = |peer: &StatusPeer| {
            peer.id != status.node.id
                && peer.runs_k3s()
                && !peer.quiet
                && peer.agent != Some(AgentKind::Worker)
        };
        let answers = runtime()?.block_on(async {
            let mut requests = JoinSet::new();
            for peer in status.machines().into_iter().filter(may_have_copies) {
                let (address, key) = (SocketAddr::new(peer.address, settings.gossip_port), key.clone());
                requests.spawn(async move { (peer.name, exchange::list(&Http::new(), address, &key).await) });
            }
            requests.join_all().await
        });
        for (name, answer) in answers {
            match answer {
                Ok(ids) => _ = copies.ids_by_machine.insert(name, ids),
                Err(_) => copies.unknown.push(name),
            }
        }
        copies.unknown.sort();

        // Gossip says who has the newest backup, which also covers machines that have not answered.
        if let Some(newest) = &status.backup {
            for name in &newest.on {
                copies.ids_by_machine.entry(name.clone()).or_default().push(newest.id.clone());
            }
        }
        Ok(copies)
    }

    pub(super) fn list_holders(&self, id: &str) -> Vec<String> {
        let holders = self.ids_by_machine.iter().filter(|(_, ids)| ids.iter().any(|held_id| held_id == id));
        holders.map(|(name, _)| name.clone()).collect()
    }
}
