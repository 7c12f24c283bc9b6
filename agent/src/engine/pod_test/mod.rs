//! Takes the readings of this machine's pod test, and steers the tests that this server runs.

mod tester;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};

use self::tester::Tester;
use super::Real;
use super::tasks::{Output, Probe, Sensor};
use crate::decide::Observed;
use crate::decide::pod_test::{Assignment, PodAnswer, PodReading, PodResult, list_assignments};
use crate::edge::systemd::Init;
use crate::edge::{clock, task};
use crate::k3s::K3sRole;
use crate::k3s::config::containerd;
use crate::k3s::kube::test_pod::{MARK, is_fault_taint};
use crate::k3s::service::repeated_error::find_repeated_error;
use crate::types::lock;

/// The most agents that a server tests at a time.
const MOST_TESTS: usize = 16;
const LOG_LINES: usize = 1_500;
const LOG_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct PodTests {
    /// A test cleans up and ends when its receiver is dropped.
    running: BTreeMap<Assignment, watch::Receiver<Option<PodAnswer>>>,
    slots: Arc<Semaphore>,
    log: Probe<RepeatedError>,
    /// The UID of the newest pod that did not start here, by the last check of the workloads.
    pub(super) stuck_pod: Arc<Mutex<Option<String>>>,
}

impl PodTests {
    pub(super) fn new(wake: &Arc<Notify>) -> Self {
        Self {
            running: BTreeMap::new(),
            slots: Arc::new(Semaphore::new(MOST_TESTS)),
            log: Probe::new(wake),
            stuck_pod: Arc::default(),
        }
    }
}

struct RepeatedError {
    init: Arc<dyn Init>,
    role: K3sRole,
}

impl Sensor for RepeatedError {
    type Reading = Option<String>;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let log = self.init.tail(self.role.service(), LOG_LINES).await;
        output.publish(log.yes().and_then(|log| find_repeated_error(log)));
        LOG_INTERVAL
    }
}

impl Real {
    pub(super) fn read_pod_test(&self) -> PodReading {
        if !self.settings.healing.tests_pods {
            return PodReading::default();
        }
        let tests = &self.pod_tests;
        let node = self.k3s.facts().and_then(|facts| facts.live.yes()?.node.yes());

        let answer = match tests.running.iter().find(|(assignment, _)| assignment.node == self.node.name) {
            Some((_, own)) => own.borrow().clone(),
            None => node.and_then(|node| serde_json::from_str(node.annotations.get(MARK)?).ok()),
        };
        let taint = node.and_then(|node| node.taints.iter().find(|key| is_fault_taint(key)));

        PodReading {
            runtime: containerd::read_runtime(&self.k3s.paths),
            answer,
            suspect: taint.cloned().or_else(|| lock(&tests.stuck_pod).clone()),
            repeated_error: tests.log.get(clock::since_boot()),
            now_unix: clock::wall_seconds(),
        }
    }

    pub(super) fn steer_pod_tests(&mut self, seen: &Observed) {
        let role = if seen.record.is_member_server() { K3sRole::Server } else { K3sRole::Agent };
        let fails = matches!(seen.heal.restart.wellness.pods.result, PodResult::Failed(_));
        self.pod_tests.log.run_if(fails, || RepeatedError { init: Arc::clone(&self.k3s.init), role });

        let mut before = std::mem::take(&mut self.pod_tests.running);
        for assignment in list_assignments(seen) {
            let answers = before.remove(&assignment).unwrap_or_else(|| self.begin_pod_test(&assignment));
            self.pod_tests.running.insert(assignment, answers);
        }
    }

    fn begin_pod_test(&self, assignment: &Assignment) -> watch::Receiver<Option<PodAnswer>> {
        let (answers, receiver) = watch::channel(None);
        let tester = Tester {
            surveyor: self.surveyor(),
            assignment: assignment.clone(),
            is_own: assignment.node == self.node.name,
            is_enabled: self.settings.healing.tests_pods,
            slots: Arc::clone(&self.pod_tests.slots),
            answers,
        };

        task::spawn(tester.run());
        receiver
    }
}
