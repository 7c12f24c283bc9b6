//! The pod test: a machine must show that it can run a pod, because a Ready Node proves little.
//!
//! 1. After every start of k3s, the machine publishes a *request* in its claim (its record in gossip).
//! 2. A server, the *tester*, starts a test pod on that machine and writes an *answer*. Agents may not create pods.
//! 3. The machine combines the answer with its own probes of the pod network, and reports the result.
//!
//! The result never changes the machine's phase, so it cannot delay healing.

pub mod balancers;
pub mod network;
mod step;

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::feature::{Condition, Feature, PodResult, PodTestsPart, Situation, View, Work};
use muster_core::footprint::Write;
use muster_core::gossip::{Claim, PodTestClaim, Role};
use muster_core::ledger::Data;
use muster_core::types::{Instant, Rule, Why, brief};
use serde::{Deserialize, Serialize};

use self::network::{NetworkSeen, NetworkTest, Reach, Round};

pub use step::Assignment;

/// How long a machine waits for a first answer. A later one still counts.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(150);
const MAX_REPORTS: usize = 7;
const DISK_PRESSURE: &str = "node.kubernetes.io/disk-pressure";
const KUBELET_PORT: u16 = 10250;

#[derive(Debug, Clone, Default)]
pub struct PodTests {
    /// The inputs of this machine's own test, which the driver has read in this tick.
    pub reading: PodReading,
    /// Follows this machine's own test from tick to tick.
    tracker: TestTracker,
    /// The tracker's output in this tick.
    pub test: TestStatus,
    /// The tests that this machine has started as a tester.
    running_assignments: BTreeSet<Assignment>,
}

impl PodTests {
    pub fn new(reading: PodReading, running_assignments: BTreeSet<Assignment>) -> Self {
        Self { reading, running_assignments, ..Self::default() }
    }
}

impl Feature for PodTests {
    const NAME: &str = "pod_tests";
    const WRITES: &[Write] = step::WRITES;
    type Step = Assignment;
    type Claim = PodTestsPart;

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        self.tracker = earlier.tracker.clone();
        self.test = self.tracker.update(seen, self.reading.clone());
    }

    fn plan(seen: View<'_, Self>, _: &Settings, situation: Situation<'_>) -> Work<Assignment> {
        if !situation.remains_server {
            return Work::default();
        }
        let mut to_start = list_assignments(seen);
        to_start.retain(|assignment| !seen.own.running_assignments.contains(assignment));
        Work::of(to_start)
    }

    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<Assignment> {
        Work::default().with_reasons(report_tests(seen))
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<PodTestsPart> {
        let status = &seen.own.test;
        let network = status.network.fault.as_ref().map(|fault| fault.claim.clone());
        Some(PodTestsPart {
            test: status.request.clone(),
            network,
            unannounced: status.network.unannounced.clone(),
        })
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.pods = self.test.result.clone();
    }
}

/// The part of a test in which the tester has found a failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// The API's connection to the kubelet.
    Kubelet,
    /// The pod's start.
    #[default]
    #[serde(other)]
    Start,
}

/// The tester's answer. `since` repeats the time of the request, and so identifies it. `part` matters only if the
/// result is a failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodAnswer {
    pub since: i64,
    pub result: PodResult,
    #[serde(default)]
    pub part: Part,
}

/// The containerd that k3s has configured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Runtime {
    /// Changes with every start of k3s.
    pub start_id: i64,
    /// The test pod's image, because every machine that runs pods has it.
    pub pause_image: String,
}

#[derive(Debug, Clone, Default)]
pub struct PodReading {
    /// `None` if the test is off, or k3s runs no containerd of its own.
    pub runtime: Option<Runtime>,
    pub answer: Option<PodAnswer>,
    /// The name of a taint or a stuck pod that casts doubt on this machine. Each new one causes another request.
    pub suspicion: Option<String>,
    pub log: LogClues,
    /// The setting, which is `none` with another CNI plugin. Without it, the network is not probed.
    pub flannel_backend: Option<String>,
    /// The latest round of network probes.
    pub round: Option<Round>,
    pub now_unix: i64,
}

/// Hints from k3s's log, which is read while the test fails.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogClues {
    pub repeated_error: Option<String>,
    /// Whether this server's k3s calls the machines through a proxy.
    pub is_proxied: bool,
}

/// Where this machine's own test stands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TestStatus {
    /// The tester's result, combined with that of the network probes.
    pub result: PodResult,
    /// The open request. It stays open until the tester answers that the test has passed or is skipped.
    pub request: Option<PodTestClaim>,
    /// Set only if the tester has answered with a failure.
    pub failed_part: Option<Part>,
    pub log: LogClues,
    pub network: NetworkSeen,
}

/// What this machine remembers of its own test since k3s last started.
#[derive(Debug, Clone, Default)]
struct TestTracker {
    k3s_start_id: Option<i64>,
    request: Option<OpenRequest>,
    last_suspicion: Option<String>,
    tester_result: PodResult,
    /// Matters only while `tester_result` is a failure.
    failed_part: Part,
    network: NetworkTest,
}

#[derive(Debug, Clone, Copy)]
struct OpenRequest {
    /// The wall-clock time of the request, which identifies it in the claim and in the answer.
    since_unix: i64,
    /// The same moment on the monotonic clock, for the timeout.
    opened_at: Instant,
}

impl TestTracker {
    /// Advances the test by one tick, and returns its new status.
    fn update(&mut self, seen: View<'_>, reading: PodReading) -> TestStatus {
        let (Some(runtime), Data::Member { role, .. }) = (reading.runtime, &seen.record.data) else {
            *self = Self::default();
            return TestStatus::default();
        };
        if !has_tester(seen, *role) {
            return TestStatus::default();
        }

        let is_new_k3s_start = self.k3s_start_id != Some(runtime.start_id);
        if is_new_k3s_start {
            *self = Self::default();
            self.k3s_start_id = Some(runtime.start_id);
            self.tester_result = PodResult::Pending;
        }

        let is_ready = seen.core.is_ready(*role);
        if is_ready {
            self.open_request_if_due(seen, reading.suspicion, reading.now_unix);
        }
        self.record_answer_or_timeout(seen, reading.answer);

        let network = match reading.flannel_backend {
            Some(backend) if is_ready => self.network.observe(seen, &backend, reading.round.as_ref()),
            _ => self.network.suspend(),
        };
        self.to_status(runtime.pause_image, reading.log, network)
    }

    /// Requests the first test since k3s started, or another test for a new suspicion.
    fn open_request_if_due(&mut self, seen: View<'_>, suspicion: Option<String>, now_unix: i64) {
        let has_new_suspicion = suspicion.is_some() && suspicion != self.last_suspicion;
        self.last_suspicion = suspicion;

        let is_due = self.tester_result == PodResult::Pending || has_new_suspicion;
        if is_due && self.request.is_none() {
            self.request = Some(OpenRequest { since_unix: now_unix, opened_at: seen.now });
        }
    }

    fn record_answer_or_timeout(&mut self, seen: View<'_>, answer: Option<PodAnswer>) {
        let Some(request) = self.request else { return };

        if let Some(answer) = answer
            && answer.since == request.since_unix
        {
            // A failure leaves the request open, so that the tester keeps trying.
            if matches!(answer.result, PodResult::Passed | PodResult::Skipped) {
                self.request = None;
            }
            self.tester_result = answer.result;
            self.failed_part = answer.part;
        } else if self.tester_result == PodResult::Pending && seen.age(request.opened_at) >= ANSWER_TIMEOUT {
            // An unanswered test is skipped, not failed, because a failure could roll an upgrade back.
            self.tester_result = PodResult::Skipped;
        }
    }

    fn to_status(&self, image: String, log: LogClues, network: NetworkSeen) -> TestStatus {
        let (failure, failed_part) = match &self.tester_result {
            PodResult::Failed(cause) => (Some(brief(cause)), Some(self.failed_part)),
            _ => (None, None),
        };
        let request = self.request.map(|request| PodTestClaim { since: request.since_unix, image, failure });
        let result = combine_with_network(&self.tester_result, &network);

        TestStatus { result, request, failed_part, log, network }
    }
}

/// A test passes only if the pod starts, and the probes show that pods here reach the rest of the cluster.
fn combine_with_network(tester_result: &PodResult, network: &NetworkSeen) -> PodResult {
    if *tester_result != PodResult::Passed {
        return tester_result.clone();
    }
    match (network.reach, &network.fault) {
        (Reach::Unproven, _) => PodResult::Pending,
        (Reach::CutOff, Some(fault)) => PodResult::Failed(fault.claim.failure.clone()),
        _ => PodResult::Passed,
    }
}

/// Whether this machine can expect an answer to a request.
fn has_tester(seen: View<'_>, role: Role) -> bool {
    // Nothing is tested until Muster has taken over a k3s that another tool installed.
    if seen.record.pending_adoption_step().is_some() {
        return false;
    }
    // A server tests itself.
    if role != Role::Agent {
        return true;
    }
    // An agent gives up only if it sees servers, and none of them can test.
    let sees_no_server = seen.other_servers().next().is_none();
    sees_no_server || seen.other_servers().any(can_test)
}

/// Whether a server runs pod tests. It does not while Muster only watches a k3s that another tool installed.
fn can_test(server: &Claim) -> bool {
    !server.adoption.as_ref().is_some_and(|adoption| adoption.watched)
}

/// The tests that this server must run. Each server tests itself, and the first by name also tests the agents.
pub fn list_assignments(seen: View<'_, PodTests>) -> Vec<Assignment> {
    let is_tester = seen.record.is_member_server()
        && seen.record.pending_adoption_step().is_none()
        && seen.core.runs(Role::Server);
    if !is_tester {
        return Vec::new();
    }
    let to_assignment = |node: &str, request: &PodTestClaim| Assignment {
        node: node.to_owned(),
        since: request.since,
        image: request.image.clone(),
    };

    let mut assignments = Vec::new();
    if let Some(request) = &seen.own.test.request {
        assignments.push(to_assignment(&seen.node.name, request));
    }

    let mut other_testers = seen.other_servers().filter(|server| server.serves() && can_test(server));
    let is_first_by_name = other_testers.all(|tester| tester.name >= seen.node.name);
    if is_first_by_name {
        for agent in seen.live_members().filter(|claim| claim.role == Role::Agent) {
            if let Some(request) = &agent.restart.pod_test {
                assignments.push(to_assignment(&agent.name, request));
            }
        }
    }
    assignments
}

/// The lines for the status: first this machine's own test, then the failures of other Ready machines.
fn report_tests(seen: View<'_, PodTests>) -> Vec<Why> {
    let own = report_own_test(seen).map(|why| why.about(&seen.node.name));
    let ready_peers = seen.live_members().filter(|claim| claim.ready == Some(true));
    let others = ready_peers.filter_map(report_peer_failure);

    own.into_iter().chain(others).take(MAX_REPORTS).collect()
}

fn describe_failure(node: &str, cause: &str) -> String {
    format!("{node} fails its pod test: {}", brief(cause))
}

fn describe_network_fault(node: &str, failure: &str) -> String {
    format!("on {node}, {}", brief(failure))
}

fn report_peer_failure(peer: &Claim) -> Option<Why> {
    let name = &peer.name;
    let advice = format!("run muster why on {name}");

    if let Some(request) = &peer.restart.pod_test
        && let Some(cause) = &request.failure
    {
        return Some(Why::new(Rule::PodsDoNotStart, describe_failure(name, cause), advice).about(name));
    }
    let fault = peer.restart.pod_network.as_ref()?;
    Some(Why::new(Rule::PodNetwork, describe_network_fault(name, &fault.failure), advice).about(name))
}

fn report_own_test(seen: View<'_, PodTests>) -> Option<Why> {
    let status = &seen.own.test;
    let name = &seen.node.name;

    match &status.result {
        PodResult::Pending => {
            let detail = format!("{name} has yet to show that a pod starts there, and reaches the cluster");
            Some(Why::new(Rule::PodTest, detail, "continues by itself"))
        }
        PodResult::Failed(cause) => {
            let mut detail = describe_failure(name, cause);
            // If the tester has found no failure, the test has failed because of the network probes.
            if status.failed_part.is_none()
                && let Some(fault) = &status.network.fault
            {
                return Some(Why::new(Rule::PodsDoNotStart, detail, fault.advice.clone()));
            }
            if let Some(line) = &status.log.repeated_error {
                detail = format!("{}. k3s keeps logging: {line}", detail.trim_end_matches('.'));
            }
            Some(Why::new(Rule::PodsDoNotStart, detail, advise_on_failed_part(seen, cause)))
        }
        // A network fault is reported even if it does not fail the test.
        PodResult::Skipped | PodResult::Passed => {
            let fault = status.network.fault.as_ref()?;
            let detail = describe_network_fault(name, &fault.claim.failure);
            Some(Why::new(Rule::PodNetwork, detail, fault.advice.clone()))
        }
    }
}

fn advise_on_failed_part(seen: View<'_, PodTests>, cause: &str) -> String {
    let status = &seen.own.test;
    let name = &seen.node.name;
    let has_disk_pressure = seen.own.reading.suspicion.as_deref() == Some(DISK_PRESSURE);

    match status.failed_part.unwrap_or(Part::Start) {
        Part::Start if has_disk_pressure => format!(
            "free space on {name}, until 15 % of the kubelet's and k3s's file systems are free. The taint goes five \
             minutes later. To see them: df -h /var/lib/kubelet /var/lib/rancher"
        ),
        Part::Start if cause.contains("pull") => format!(
            "let {name} reach that registry, or name a mirror in /etc/rancher/k3s/registries.yaml and restart Muster. \
             Without a registry, put k3s's archive of images into its agent/images directory"
        ),
        Part::Start => format!(
            "fix that cause; the test repeats by itself. If it names a webhook, set the webhook's failurePolicy to \
             Ignore until its pod runs. For more: kubectl describe node {name}"
        ),
        Part::Kubelet if status.log.is_proxied => format!(
            "k3s has HTTPS_PROXY here, and NO_PROXY lacks {}: {}",
            seen.node.address,
            Rule::K3sProxy.advice().unwrap_or_default().replace('`', "")
        ),
        Part::Kubelet => format!(
            "allow TCP port {KUBELET_PORT} on {name}. If k3s has a proxy on the servers, add the network of the nodes \
             to NO_PROXY there. To check the host: muster doctor"
        ),
    }
}

#[cfg(test)]
mod tests;
