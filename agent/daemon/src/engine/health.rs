//! The sensors that watch how well the local k3s and its workloads run.

use std::sync::{Arc, Mutex};

use muster_core::decide::Observed;
use muster_core::decide::change::Check;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Data;
use muster_core::types::{Instant, lock};
use tokio::sync::Notify;

use super::k3s::K3s;
use super::report::nodes::NodeSensor;
use super::report::out_of_memory::{K3sDeaths, ShortageCheck};
use super::report::stuck_pods::StuckPods;
use super::report::vitals::VitalsSensor;
use super::tasks::{Job, Probe};

pub struct Health {
    pub(super) vitals: Probe<VitalsSensor>,
    pub(super) nodes: Probe<NodeSensor>,
    pub(super) memory_shortage: Probe<ShortageCheck>,
    pub(super) k3s_deaths: K3sDeaths,
    pub(super) workload_check: Job<Check>,
    pub(super) stuck_pods: Arc<Mutex<StuckPods>>,
}

impl Health {
    pub(super) fn new(wake: &Arc<Notify>) -> Self {
        Self {
            vitals: Probe::new(wake),
            nodes: Probe::new(wake),
            memory_shortage: Probe::new(wake),
            k3s_deaths: K3sDeaths::default(),
            workload_check: Job::default(),
            stuck_pods: Arc::default(),
        }
    }

    pub(super) fn watch_memory(&mut self, seen: &Observed, k3s: &K3s) {
        let init = k3s.init.kind();
        self.memory_shortage.run_if(seen.record.data != Data::None, || ShortageCheck::new(init));

        let role = seen.record.role().and_then(K3sRole::of);
        let unit = k3s.facts().zip(role).and_then(|(facts, role)| facts.unit(role).yes());
        self.k3s_deaths.record(seen.now, unit, &self.memory_shortage.get(seen.now));
    }

    /// The UID of the newest pod that did not start here, by the last check of the workloads.
    pub fn stuck_pod(&self) -> Option<String> {
        lock(&self.stuck_pods).starting.clone()
    }

    /// Whether the latest list of the Nodes has worked. `None` before the first one.
    pub(super) fn check_nodes(&self, now: Instant) -> Option<Result<(), String>> {
        self.nodes.get(now).check
    }

    /// The minor number of etcd's cluster version, such as 5 for 3.5.
    pub fn etcd_version(&self, now: Instant) -> Option<u32> {
        self.vitals.get(now).etcd_version()
    }
}
