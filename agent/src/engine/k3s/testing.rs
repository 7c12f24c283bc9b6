//! Gives the drivers of a test what the core would have probed.

use muster_core::decide::Readings;
use muster_core::types::Known;
use muster_k3s::config::started::Started;
use muster_k3s::data::damage::Scope;
use muster_k3s::facts::EndpointFacts;
use muster_kube::NodeInfo;

use super::K3s;

impl K3s {
    pub(in crate::engine) async fn assume(&mut self, readings: &Readings, node: Known<NodeInfo>) {
        let mut facts = match self.facts.take() {
            Some((_, facts)) => facts,
            None => self.probe_now().await,
        };
        facts.endpoints = Known::Yes(EndpointFacts {
            ping: Known::Yes(()),
            ca: Known::default(),
            members: Known::default(),
            etcd_healthy: Known::default(),
            api_ready: readings.k3s.api.clone(),
            node,
            learner: None,
        });

        let ready = readings.k3s.ready == Known::Yes(true);
        self.facts = Some((readings.now, facts));
        self.file_check_scope = Some((readings.now, Scope { is_ready: ready, ..Scope::default() }));
        self.running = readings.heal.restart.release.clone();
        self.on_disk.0 = Started::from_current_files(&self.paths);
    }
}
