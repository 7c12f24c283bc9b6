//! Takes the readings of this machine's pod test, and steers the tests that this server runs.

mod prober;
mod tester;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::decide::Observed;
use muster_core::decide::pod_test::network::list_peers;
use muster_core::decide::pod_test::{Assignment, LogClues, PodAnswer, PodReading, list_assignments};
use muster_core::k3s::K3sRole;
use muster_core::types::lock;
use muster_k3s::config::containerd;
use muster_k3s::service::proxy;
use muster_k3s::service::repeated_error::find_repeated_error;
use muster_kube::test_pod::{MARK, is_fault_taint};
use muster_sys::edge::systemd::Init;
use muster_sys::edge::{clock, task};
use tokio::sync::{Notify, Semaphore, watch};

use self::prober::Prober;
use self::tester::Tester;
use super::Real;
use super::heal::survey::Surveyor;
use super::tasks::{Output, Probe, Sensor};

/// The most agents that a server tests at a time.
const MOST_TESTS: usize = 16;
const LOG_LINES: usize = 1_500;
const LOG_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct PodTests {
    /// A test cleans up and ends when its receiver is dropped.
    running: BTreeMap<Assignment, watch::Receiver<Option<PodAnswer>>>,
    slots: Arc<Semaphore>,
    log: Probe<LogReader>,
    network: Probe<Prober>,
    peers: watch::Sender<Vec<String>>,
    /// The UID of the newest pod that did not start here, by the last check of the workloads.
    pub(super) stuck_pod: Arc<Mutex<Option<String>>>,
}

impl PodTests {
    pub(super) fn new(wake: &Arc<Notify>) -> Self {
        Self {
            running: BTreeMap::new(),
            slots: Arc::new(Semaphore::new(MOST_TESTS)),
            log: Probe::new(wake),
            network: Probe::new(wake),
            peers: watch::Sender::default(),
            stuck_pod: Arc::default(),
        }
    }
}

struct LogReader {
    init: Arc<dyn Init>,
    role: K3sRole,
}

impl Sensor for LogReader {
    type Reading = LogClues;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let log = self.init.tail(self.role.service(), LOG_LINES).await;
        // The gate's line comes first, and soon leaves the tail.
        let was_proxied = output.peek(|last| last.is_proxied);

        output.publish(LogClues {
            repeated_error: log.yes().and_then(|log| find_repeated_error(log)),
            is_proxied: was_proxied || log.yes().is_some_and(|log| proxy::is_logged(log)),
        });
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
        let backend = &self.settings.k3s.flannel_backend;

        PodReading {
            runtime: containerd::read_runtime(&self.k3s.paths),
            answer,
            suspect: taint.cloned().or_else(|| lock(&tests.stuck_pod).clone()),
            log: tests.log.get(clock::since_boot()),
            flannel_backend: (backend != "none").then(|| backend.clone()),
            round: tests.network.get(clock::since_boot()),
            now_unix: clock::wall_seconds(),
        }
    }

    pub(super) fn steer_pod_tests(&mut self, seen: &Observed) {
        let role = if seen.record.is_member_server() { K3sRole::Server } else { K3sRole::Agent };
        let fails = seen.heal.restart.wellness.pods.failed_part.is_some();
        self.pod_tests.log.run_if(fails, || LogReader { init: Arc::clone(&self.k3s.init), role });
        self.steer_prober(seen, role);

        let mut before = std::mem::take(&mut self.pod_tests.running);
        for assignment in list_assignments(seen) {
            let answers = before.remove(&assignment).unwrap_or_else(|| self.begin_pod_test(&assignment));
            self.pod_tests.running.insert(assignment, answers);
        }
    }

    fn steer_prober(&mut self, seen: &Observed, role: K3sRole) {
        if !seen.heal.restart.wellness.pods.network.is_probed {
            return self.pod_tests.network.stop();
        }

        let surveyor = Surveyor { role, ..self.surveyor() };
        let PodTests { network, peers, .. } = &mut self.pod_tests;
        peers.send_if_modified(|last| std::mem::replace(last, list_peers(seen)) != *last);

        network.run_if(true, || Prober {
            surveyor,
            init: self.k3s.init.kind(),
            node: self.node.name.clone(),
            cluster_domain: self.settings.k3s.cluster_domain.clone(),
            peers: peers.subscribe(),
            targets: None,
            failed_rounds: 0,
        });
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
