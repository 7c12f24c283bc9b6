//! Planned restarts of k3s on this machine: reads the facts that make one due, and carries it out.

use muster_core::decide::change::MachineHealth;
use muster_core::decide::heal::RestartSeen;
use muster_core::engine::{Outcome, World};
use muster_core::gossip::Claim;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_core::types::Instant;

use super::RealWorld;

impl RealWorld {
    pub(super) fn read_restarts(&mut self, now: Instant, record: &Record) -> RestartSeen {
        let leader = self.vitals(now).etcd.and_then(|etcd| etcd.leader);
        let files_changed_at = self.k3s.on_disk.1;
        RestartSeen {
            certificate_secs_left: self.k3s.seconds_until_leaf_expiry(),
            restarted_at: self.k3s.restarted_at,
            is_etcd_leader: leader.as_ref() == Some(&self.node.name),
            release: self.k3s.running.clone(),
            changed_settings: self.k3s.changed_settings.clone(),
            // The hazards concern files that Muster writes, so they do not apply while it adopts a foreign k3s.
            hazards: if record.pending_adoption_step().is_none() {
                self.k3s.start_hazards()
            } else {
                Vec::new()
            },
            files_changed_at: Some(files_changed_at),
            wanted_servers: self.settings.servers,
            settings: self.k3s.last_good.read(),
            health: MachineHealth::default(),
            stalled: Vec::new(),
        }
    }

    /// Restarts k3s, once no load balancer sends clients here. Until then it returns `Begun`, so that every tick
    /// checks again that the restart is safe. `upgrades` switches to the staged release.
    pub(super) async fn restart(&mut self, role: K3sRole, upgrades: bool) -> anyhow::Result<Outcome> {
        // A machine without peers does not wait, because its clients have nowhere else to go.
        let is_alone = self.peers.view.borrow().peers.is_empty();
        if !is_alone && !self.peers.listener.has_traffic_moved_away() {
            return Ok(Outcome::Begun);
        }
        self.drivers.prepare_for_k3s_stop().await;
        self.peers.listener.ready.record_k3s_stop();

        // Gossip now that this server's health is unknown, so that the next server to restart does not count on
        // its vote. The Lease for restarts may expire before the next tick could say so.
        if role == K3sRole::Server
            && let Some(last) = self.peers.claim.clone()
        {
            self.publish(Claim { voter: None, api: None, ready: None, ..last }).await;
        }
        self.k3s.restart(role, upgrades).await
    }
}
