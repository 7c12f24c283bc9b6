//! Saves facts and steers the background tasks after every observation, whatever the plan.

use muster_core::decide::change::{KeysRequest, first_key_request, keys_are_rotated, passwords, wants_turn};
use muster_core::decide::heal::{ended, instances_to_look_up, is_missed};
use muster_core::decide::{Observed, add_ons, bar, tasks, token};
use muster_core::types::chain;
use muster_k3s::service::permit;

use super::Real;
use super::heal::survey::Questions;
use super::report::vitals::Vitals;
use crate::engine::requests;

impl Real {
    pub(super) fn save_facts(&mut self, seen: &Observed) {
        self.k3s.use_passwords(passwords::to_configure(seen));
        self.k3s.save_permanent();
        self.k3s.save_release();
        self.k3s.save_mounts();
        self.k3s.last_run.save();
        self.k3s.last_good.save(self.memory.settings_verdict.take());
        if self.database.is_used()
            && let Err(error) = permit::give(&self.k3s.paths, bar(seen).is_none())
        {
            tracing::warn!(error = %chain(&error), "the gate of k3s could not be told whether the database is the right one");
        }
        if let Some(judged) = &seen.heal.judged {
            self.decisions.note_verdicts(judged);
        }
        requests::delete_expired(&self.settings.state_dir, &self.settings.run_dir, &seen.record);
        self.delete_finished_drill();
        if let Some(node) = self.k3s.facts().and_then(|facts| facts.live.yes()?.node.yes())
            && let Err(error) =
                super::heal::leave_order::accept(node, &self.node.id, &self.settings.state_dir)
        {
            tracing::warn!("the request of muster remove could not be saved: {error:#}");
        }
        if keys_are_rotated(seen) {
            requests::finish::<KeysRequest>(&self.settings.state_dir);
        } else if let Some(Err(error)) =
            first_key_request(seen).map(|one| requests::save(&self.settings.state_dir, &one))
        {
            tracing::warn!(%error, "the encryption of Secrets could not begin");
        }
    }

    /// Starts and stops the background tasks, and tells them what they need to know.
    pub(super) fn steer_tasks(&mut self, seen: &Observed) {
        let (surveyor, surveys, members) = (self.surveyor(), tasks::surveys(seen), seen.own_members());
        let questions = Questions {
            ask: members.iter().filter_map(|member| member.address).collect(),
            names: members.iter().map(|member| member.node.clone()).collect(),
            ended: ended(&seen.peers.peers, &seen.discovery.terminated, &seen.heal.instances)
                .map(str::to_owned)
                .collect(),
            misses_machines: seen.peers.peers.values().any(|peer| is_missed(&seen.heal, peer)),
            has_cloud: seen.heal.instances.own.is_some(),
            forgets_agents: self.settings.healing.forget_agents.is_some(),
            pod_networks: self.settings.k3s.cluster_cidr.clone(),
            turn_wanted: wants_turn(seen),
        };
        self.steer_address(seen, surveys, &questions.ask);
        self.steer_traffic(seen);
        self.vitals.run_if(tasks::reads_vitals(seen), || Vitals(surveyor.clone()));
        self.watch_memory(seen);
        self.etcd_space.steer_probe(seen, &surveyor);
        self.add_ons.steer(add_ons::find_mandate(seen, &self.settings), &surveyor);
        self.local_volumes.steer(seen, &surveyor);
        self.survey.run_if(surveys, surveyor, questions);
        self.instances.look_up(instances_to_look_up(seen), &self.settings.discovery.clouds);
        self.survey.follow_leave(seen);
        if !seen.heal.needs_own_drain() {
            self.survey.forget_drain(&self.node.name);
        }
        self.host.run_probes(&self.settings);
        self.backups.run_probes(seen);
        self.steer_trial(seen);
        self.steer_pod_tests(seen);
        self.k3s.check_files(seen.now, &seen.record);
        self.steer_revisions(seen);
        self.steer_settings_check(seen);
        self.steer_neighbour_check(seen);
        self.k3s.follow_suppliers(seen, &self.settings);
        self.k3s.stage_images(seen.now);
        self.pruning.steer(seen, &self.k3s.paths);
        self.database.run_if(tasks::inspects_database(&seen.record, &self.settings));
        // Gossip must use a token before the claim says so.
        if let Some((token, other)) = seen.heal.token.as_ref().and_then(|_| self.rotation.offer()) {
            self.old_tokens.switch_to(token, other.as_ref());
        }
        let retires = token::is_used_by_most(seen, &self.settings);
        if let Some(keys) = self.old_tokens.update(&seen.record, &seen.peers, retires) {
            self.gossip.rotate(&keys);
        }
    }
}
