//! The background tasks that read the cluster's state for healing.

use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::decide::change::wants_turn;
use muster_core::decide::heal::{counts_as_gone_without_node, instances_to_look_up, list_terminated_names};
use muster_core::decide::{Observed, ReadyPoller, tasks};
use muster_core::gossip::PeerView;
use tokio::sync::{Notify, watch};

use super::instances::Instances;
use super::pollers::PollerSensor;
use super::survey::{Survey, SurveyInput, Surveyor};
use crate::engine::tasks::Probe;

pub(in crate::engine) struct HealSensors {
    pub(in crate::engine) survey: Survey,
    pub(super) instances: Instances,
    pub(super) pollers: Probe<PollerSensor>,
}

impl HealSensors {
    pub(in crate::engine) fn new(wake: &Arc<Notify>) -> Self {
        Self { survey: Survey::new(wake), instances: Instances::new(wake), pollers: Probe::new(wake) }
    }

    /// Starts and stops the tasks, and tells them what they need to know.
    pub(in crate::engine) fn update(
        &mut self,
        seen: &Observed,
        settings: &Settings,
        surveyor: Surveyor,
        view: &watch::Receiver<Arc<PeerView>>,
    ) {
        let members = seen.own_members();
        let peers = &seen.peers.peers;
        let terminated = list_terminated_names(peers, &seen.discovery.terminated, &seen.heal.instances);
        let may_have_machine_without_node =
            peers.values().any(|peer| counts_as_gone_without_node(&seen.heal, peer));
        let survey_input = SurveyInput {
            member_addresses: members.iter().filter_map(|member| member.address).collect(),
            member_names: members.iter().map(|member| member.node.clone()).collect(),
            terminated: terminated.map(str::to_owned).collect(),
            may_have_machine_without_node,
            has_cloud: seen.heal.instances.own.is_some(),
            deletes_dead_agents: settings.healing.forget_agents_after.is_some(),
            pod_networks: settings.k3s.cluster_cidr.clone(),
            turn_wanted: wants_turn(seen),
        };

        let has_pollers =
            seen.record.is_member_server() && ReadyPoller::list(&view.borrow()).next().is_some();
        self.pollers.run_if(has_pollers, || PollerSensor::new(surveyor.clone().into(), view.clone()));
        self.survey.run_if(tasks::surveys(seen), surveyor, survey_input);
        self.instances.look_up(instances_to_look_up(seen), &settings.discovery.clouds);
        // Once the reason for a drain has passed, pods return, so the next change must drain this machine again.
        if !seen.needs_own_drain() {
            self.survey.drainer.forget_drain(&seen.node.name);
        }
    }

    pub(in crate::engine) fn stop(&mut self) {
        self.survey.stop();
        self.pollers.stop();
    }
}
