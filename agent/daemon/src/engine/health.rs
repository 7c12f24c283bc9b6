//! The sensors that watch how well the local k3s and its workloads run.

use std::sync::{Arc, Mutex};

use muster_core::decide::change::Check;
use muster_core::types::{Instant, lock};
use tokio::sync::Notify;

use super::report::nodes::NodeSensor;
use super::report::out_of_memory::{K3sDeaths, ShortageCheck};
use super::report::vitals::VitalsSensor;
use super::tasks::{Job, Probe};

pub struct Health {
    pub(super) vitals: Probe<VitalsSensor>,
    pub(super) nodes: Probe<NodeSensor>,
    pub(super) memory_shortage: Probe<ShortageCheck>,
    pub(super) k3s_deaths: K3sDeaths,
    pub(super) workload_check: Job<Check>,
    pub(super) stuck_pod: Arc<Mutex<Option<String>>>,
}

impl Health {
    pub(super) fn new(wake: &Arc<Notify>) -> Self {
        Self {
            vitals: Probe::new(wake),
            nodes: Probe::new(wake),
            memory_shortage: Probe::new(wake),
            k3s_deaths: K3sDeaths::default(),
            workload_check: Job::default(),
            stuck_pod: Arc::default(),
        }
    }

    /// The UID of the newest pod that did not start here, by the last check of the workloads.
    pub fn stuck_pod(&self) -> Option<String> {
        lock(&self.stuck_pod).clone()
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
