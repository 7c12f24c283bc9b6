//! Planned restarts of k3s on this machine: reads the facts that make one due, and carries it out.

use muster_core::control_loop::{Outcome, World};
use muster_core::decide::change::MachineHealth;
use muster_core::decide::change::RestartSeen;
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
            is_password_untried: self.k3s.is_password_untried(),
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

#[cfg(test)]
mod tests {
    use muster_core::gossip::PeerView;

    use super::*;
    use crate::engine::testing::with_engine;

    #[test]
    fn a_restart_waits_for_clients_that_have_another_machine_and_a_server_withdraws_its_vote_first() {
        for (role, is_alone, has_clients, outcome, voter) in [
            (K3sRole::Server, false, true, Outcome::Begun, Some(true)),
            (K3sRole::Server, false, false, Outcome::Done, None),
            (K3sRole::Server, true, true, Outcome::Done, None),
            (K3sRole::Agent, false, false, Outcome::Done, Some(true)),
        ] {
            with_engine(async |real, seen| {
                real.set_unit("inactive");
                let own = Claim { owner: real.node.id.clone(), ..seen.peers.live().next().unwrap().clone() };
                real.publish(own).await;
                if is_alone {
                    real.hear_peers(PeerView::default());
                }
                if has_clients {
                    real.attract_clients();
                }

                assert_eq!(real.restart(role, false).await.unwrap(), outcome);
                let claim = real.peers.claim.as_ref().unwrap();
                assert_eq!([claim.voter, claim.api, claim.ready], [voter; 3]);
                let restarted_at = real.read_restarts(seen.now, &seen.record).restarted_at;
                assert_eq!(restarted_at.is_some(), outcome == Outcome::Done);
            });
        }
    }
}
