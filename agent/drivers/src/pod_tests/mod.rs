//! Tests that machines can run pods. Each machine probes the pod network, and reads the result of its own test. A
//! server also runs the test pods for the machines that are assigned to it.

mod containerd;
mod prober;
mod tester;
mod visitor;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::k3s::K3sRole;
use muster_core::types::labels::POD_TEST;
use muster_k3s::service::proxy;
use muster_k3s::service::repeated_error::find_repeated_error;
use muster_policies::pod_tests::balancers::remark_on_floating_address;
use muster_policies::pod_tests::network::{list_peers, remark_on_visitors};
use muster_policies::pod_tests::{Assignment, LogClues, PodAnswer, PodReading, PodTests, list_assignments};
use muster_requests::test_pod::is_fault_taint;
use muster_sys::edge::clock;
use muster_sys::edge::systemd::Init;
use tokio::sync::{Semaphore, watch};

use self::prober::{Peers, Prober};
use self::tester::Tester;
use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const MAX_CONCURRENT_TESTS: usize = 16;
const LOG_LINES: usize = 1_500;
const LOG_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct PodTestDriver {
    /// The latest result of each running test. A test cleans up and ends when its receiver is dropped.
    running: BTreeMap<Assignment, watch::Receiver<Option<PodAnswer>>>,
    slots: Arc<Semaphore>,
    /// Searches k3s's log for a cause, while this machine's test fails.
    log: Probe<LogReader>,
    network: Probe<Prober>,
    peers: watch::Sender<Peers>,
}

struct LogReader {
    init: Arc<dyn Init>,
    role: K3sRole,
}

impl Sensor for LogReader {
    type Reading = LogClues;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let log = self.init.tail(self.role.service(), LOG_LINES).await;
        // Remember that k3s uses an HTTP proxy: that is logged only before k3s starts, and soon leaves the log's tail.
        let was_proxied = output.peek(|last| last.is_proxied);

        output.publish(LogClues {
            repeated_error: log.yes().and_then(|log| find_repeated_error(log)),
            is_proxied: was_proxied || log.yes().is_some_and(|log| proxy::is_logged(log)),
        });
        LOG_INTERVAL
    }
}

impl Driver for PodTestDriver {
    type Feature = PodTests;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self {
            running: BTreeMap::new(),
            slots: Arc::new(Semaphore::new(MAX_CONCURRENT_TESTS)),
            log: Probe::new(context.wake),
            network: Probe::new(context.wake),
            peers: watch::Sender::default(),
        }
    }

    async fn read(&mut self, _: Tick<'_>, context: &Context<'_>) -> PodTests {
        // A test that could not run does not count as started, so it is planned again.
        let attempts = context.attempts::<Assignment>().filter(|(_, attempt)| attempt.failure.is_none());
        let started = attempts.map(|(assignment, _)| assignment.clone()).collect();
        PodTests::new(self.read_own_test(context), started)
    }

    fn update_sensors(&mut self, seen: View<'_, PodTests>, context: &Context<'_>) {
        let role = if seen.record.is_member_server() { K3sRole::Server } else { K3sRole::Agent };
        let is_failing = seen.own.test.failed_part.is_some();
        self.log.run_if(is_failing, || LogReader { init: Arc::clone(&context.k3s().init), role });
        self.update_prober(seen, context, role);

        let wanted = list_assignments(seen);
        self.running.retain(|assignment, _| wanted.contains(assignment));
    }

    async fn perform(
        &mut self,
        step: Admitted<Assignment>,
        _: View<'_, PodTests>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let assignment = step.get();
        let (answers, receiver) = watch::channel(None);
        let tester = Tester {
            writer: controls.reader().into_writer(&step)?,
            wake: Arc::clone(controls.wake),
            assignment: assignment.clone(),
            is_self_test: assignment.node == controls.node.name,
            is_enabled: controls.settings.healing.tests_pods,
            slots: Arc::clone(&self.slots),
            answers,
        };

        self.running.insert(step.into_inner(), receiver);
        Ok(controls.start_job(tester.run(), |_: &mut Self, ()| {}))
    }

    fn supply(&self, seen: View<'_, PodTests>, supplies: &mut Supplies) {
        // A round of network probes also connects to the ingress, as a visitor from outside does.
        if let Some(round) = &seen.own.reading.round {
            supplies.warnings.extend(remark_on_visitors(seen.shared(), round, &seen.own.test.network));
            let floating = self.peers.borrow().floating;
            supplies
                .warnings
                .extend(floating.and_then(|floating| remark_on_floating_address(floating, round)));
        }
    }
}

impl PodTestDriver {
    fn read_own_test(&self, context: &Context<'_>) -> PodReading {
        if !context.settings.healing.tests_pods {
            return PodReading::default();
        }
        let node = context.k3s().node().yes().copied();

        // A server that tests itself has the result in memory. Any other machine reads it from its Node.
        let answer = match self.running.iter().find(|(assignment, _)| assignment.node == context.node.name) {
            Some((_, result)) => result.borrow().clone(),
            None => node.and_then(|node| serde_json::from_str(node.annotations.get(POD_TEST)?).ok()),
        };
        let taint =
            node.and_then(|node| node.taints.iter().map(|taint| &taint.key).find(|key| is_fault_taint(key)));

        PodReading {
            runtime: containerd::read_runtime(&context.k3s().paths),
            answer,
            suspicion: taint.cloned().or_else(|| context.health.stuck_pod()),
            log: self.log.get(clock::now()),
            flannel_backend: Some(context.settings.k3s.flannel_backend.clone()),
            round: self.network.get(clock::now()),
            now_unix: clock::wall_seconds(),
        }
    }

    fn update_prober(&mut self, seen: View<'_, PodTests>, context: &Context<'_>, role: K3sRole) {
        if !seen.own.test.network.is_probed {
            self.network.stop();
            return;
        }

        let reader = Reader { role, ..context.reader() };
        // Where the cluster has dedicated load balancers, they hold the floating address instead of the servers.
        let servers_hold_address = role == K3sRole::Server && !seen.heard().any(|peer| peer.balances);
        let floating = if servers_hold_address { context.settings.floating_address } else { None };
        // It takes two machines to miss an announcement, so agents help only a single server.
        let probes_balancers = role == K3sRole::Server || seen.other_servers().count() < 2;
        let wanted = Peers { machines: list_peers(seen.shared()), floating, probes_balancers };
        if *self.peers.borrow() != wanted {
            self.peers.send_replace(wanted);
        }

        self.network.run(|| Prober {
            reader,
            init: context.k3s().init.kind(),
            node: context.node.name.clone(),
            address: seen.node.address,
            cluster_domain: context.settings.k3s.cluster_domain.clone(),
            started_at: seen.now,
            peers: self.peers.subscribe(),
            targets: None,
            failed_rounds: 0,
            unannounced_rounds: 0,
            balanced_services: BTreeSet::new(),
        });
    }
}

#[cfg(test)]
mod stories;
