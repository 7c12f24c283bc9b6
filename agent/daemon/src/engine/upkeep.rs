//! The upkeep on every tick, whatever the plan: saves facts, deletes expired requests, accepts orders to leave,
//! starts or stops the background tasks, and switches gossip's keys in a token rotation.

use muster_core::decide::{Observed, find_start_blocker, is_token_used_by_most_servers, tasks};
use muster_core::types::chain;
use muster_k3s::service::permit;

use super::RealWorld;
use super::report::nodes::NodeSensor;
use super::report::vitals::VitalsSensor;
use crate::engine::requests;

impl RealWorld {
    /// Brings the files on disk up to date: the facts about k3s, the gate's permit, and the operators' requests.
    pub(super) fn save_facts(&mut self, seen: &Observed) {
        // Each of these writes a fact about k3s to disk, so that it survives a restart of Muster.
        self.k3s.save_permanent();
        self.k3s.save_release();
        self.k3s.save_mounts();
        self.k3s.last_run.save();
        self.k3s.last_good.save(self.memory.settings_verdict.take());
        // With an external database, the gate lets a server start only while it has a permit file.
        if self.database.is_used()
            && let Err(error) = permit::set_granted(&self.k3s.paths, find_start_blocker(seen).is_none())
        {
            tracing::warn!(error = %chain(&error), "the gate of k3s could not be told whether the database is the right one");
        }
        if let Some(server_verdicts) = &seen.heal.server_verdicts {
            self.reporter.decisions.note_verdicts(server_verdicts);
        }
        self.update_requests(seen);
    }

    /// Deletes the requests that have expired or finished, and saves an order to leave as a new one.
    fn update_requests(&mut self, seen: &Observed) {
        requests::delete_expired(&self.settings.state_dir, &self.settings.run_dir, &seen.record);
        for feature_request in &self.drivers.list.requests {
            (feature_request.delete_expired)(&self.settings.state_dir, &seen.record);
        }
        super::drill::delete_if_finished(&self.settings);
        // An order from `muster remove` arrives in gossip or on this machine's Node, and becomes a request to leave.
        if seen.peers.removed.contains(&self.node.id)
            && let Err(error) = super::heal::leave_order::obey_removal(&self.settings.state_dir)
        {
            tracing::warn!("the request of muster remove could not be saved: {error:#}");
        }
        if let Some(node) = self.k3s.facts().and_then(|facts| facts.endpoints.yes()?.node.yes())
            && let Err(error) =
                super::heal::leave_order::accept(node, &self.node.id, &self.settings.state_dir)
        {
            tracing::warn!("the request of muster remove could not be saved: {error:#}");
        }
    }

    /// Starts and stops the background tasks, and tells them what they need to know.
    pub(super) fn update_tasks(&mut self, seen: &Observed) {
        let surveyor = self.surveyor();
        self.health.vitals.run_if(tasks::reads_vitals(seen), || VitalsSensor(surveyor.clone().into()));
        self.health.nodes.run_if(tasks::reads_vitals(seen), || NodeSensor(surveyor.clone().into()));
        self.health.watch_memory(seen, &self.k3s);
        self.peers.listener.set_removed_addresses(seen.peers.list_removed_addresses());
        self.health.update_trial(seen, &mut self.memory, &self.settings, &surveyor);
        self.healing.update(seen, &self.settings, surveyor, &self.peers.view);
        self.host.run_probes(&self.settings);
        self.backups.update_search(seen, &self.settings);
        self.k3s.check_files(seen.now, &seen.record);
        if seen.record.certificate.is_none() {
            self.peers.greet_refusers(self.settings.gossip_port);
        }
        self.group.settings_check.update(seen, &self.settings, &self.k3s, &self.database, &self.http);
        self.group.neighbours.update(seen, &self.settings, &self.peers.discovery, &self.http, &self.wake);
        self.k3s.follow_suppliers(seen, &self.settings);
        self.database.run_if(tasks::inspects_database(&seen.record, &self.settings));
    }

    /// Lets the drivers start and stop their sensors, and applies the values that the drivers supply.
    pub(super) fn update_drivers(&mut self, seen: &Observed) {
        let (drivers, context) = self.split_off_drivers();
        drivers.update_sensors(seen, context);

        let supplies = &mut self.drivers.supplies;
        self.k3s.use_passwords(supplies.password_id.as_deref());
        self.healing.survey.drainer.follow_leave(seen, &supplies.local_claims);
        self.reporter.warnings.append(&mut supplies.warnings);
        // Switch gossip to the new token now, before this machine announces that it uses that token.
        if let Some((sending_token, also_accepted)) = supplies.gossip_tokens.take() {
            self.peers.old_tokens.switch_to(sending_token, also_accepted.as_ref());
        }
        let may_retire_old_tokens = is_token_used_by_most_servers(seen.view(), &self.settings);
        if let Some(keys) = self.peers.old_tokens.update(&seen.record, &seen.peers, may_retire_old_tokens) {
            self.peers.gossip.rotate(&keys);
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::decide::heal::LeaveRequest;
    use muster_core::decide::testing::view;

    use super::*;
    use crate::engine::testing::with_engine;

    #[test]
    fn a_machine_that_gossip_lists_as_removed_asks_to_leave() {
        with_engine(async |real, seen| {
            let mut removed = seen.clone();
            view(&mut removed).removed.insert(real.node.id.clone());
            for (seen, leaves) in [(seen, false), (&removed, true)] {
                real.save_facts(seen);
                assert_eq!(requests::read::<LeaveRequest>(&real.settings.state_dir).yes().is_some(), leaves);
            }
        });
    }

    #[test]
    fn a_member_remembers_the_key_with_which_it_gossips() {
        with_engine(async |real, seen| {
            real.update_drivers(seen);
            assert!(crate::engine::old_tokens::FILE.path(&real.settings.state_dir).exists());
        });
    }
}
