//! The pod test: a machine must show that it can run a pod. This file decides when a test is due, which server
//! runs it, and what the status reports.
//!
//! A Ready Node proves little, so every start of k3s opens a test. An agent may not create pods, so it asks in its
//! claim, and a server answers. The result never changes the machine's phase, so it cannot delay healing.

pub mod network;
mod step;

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::feature::{ClaimPart, Condition, Feature, PodResult, Situation, View, Work};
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
    pub reading: PodReading,
    /// The tests that this server has begun.
    pub running: BTreeSet<Assignment>,
    /// The state of this machine's own test, computed from `reading` and `memory`.
    pub test: PodsSeen,
    memory: PodTest,
}

impl PodTests {
    pub fn new(reading: PodReading, running: BTreeSet<Assignment>) -> Self {
        Self { reading, running, ..Self::default() }
    }
}

impl Feature for PodTests {
    const NAME: &str = "pod_tests";
    const WRITES: &[Write] = step::WRITES;
    type Step = Assignment;

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        self.memory = earlier.memory.clone();
        self.test = self.memory.observe(seen, self.reading.clone());
    }

    fn plan(seen: View<'_, Self>, _: &Settings, situation: Situation<'_>) -> Work<Assignment> {
        if !situation.remains_server {
            return Work::default();
        }
        Work::of(list_assignments(seen).into_iter().filter(|test| !seen.own.running.contains(test)))
    }

    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<Assignment> {
        Work::default().with_reasons(report_tests(seen))
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<ClaimPart> {
        let test = &seen.own.test;
        let network = test.network.fault.as_ref().map(|fault| fault.claim.clone());
        Some(ClaimPart::PodTests { test: test.request.clone(), network })
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.pods = self.test.result.clone();
    }
}

/// The part of a server's test that has failed.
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

/// A server's answer to a request for a test. `since`, the time at which the test was opened, identifies the request.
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
    /// The one image that every machine with pods has.
    pub pause_image: String,
}

#[derive(Debug, Clone, Default)]
pub struct PodReading {
    /// `None` if the test is off, or k3s runs no containerd of its own.
    pub runtime: Option<Runtime>,
    pub answer: Option<PodAnswer>,
    /// A taint or a stuck pod that casts doubt on this machine. Each new one opens another test.
    pub suspicion: Option<String>,
    pub log: LogClues,
    /// `None` with a network plug-in other than k3s's, whose policies Muster cannot read.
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

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodsSeen {
    pub result: PodResult,
    /// The request for a test. It stays open until the test passes or is skipped.
    pub request: Option<PodTestClaim>,
    /// `None` unless a server's test fails.
    pub failed_part: Option<Part>,
    pub log: LogClues,
    pub network: NetworkSeen,
}

/// The state of the pod test since k3s last started.
#[derive(Debug, Clone, Default)]
struct PodTest {
    /// The `Runtime::start_id` to which this state belongs.
    start: Option<i64>,
    result: PodResult,
    open_since_unix: Option<i64>,
    opened_at: Instant,
    last_suspicion: Option<String>,
    part: Part,
    network: NetworkTest,
}

impl PodTest {
    fn observe(&mut self, seen: View<'_>, reading: PodReading) -> PodsSeen {
        let (Some(runtime), Data::Member { role, .. }) = (reading.runtime, &seen.record.data) else {
            *self = Self::default();
            return PodsSeen::default();
        };
        if seen.record.pending_adoption_step().is_some() || (*role == Role::Agent && has_no_tester(seen)) {
            return PodsSeen::default();
        }
        if self.start != Some(runtime.start_id) {
            *self = Self { start: Some(runtime.start_id), result: PodResult::Pending, ..Self::default() };
        }

        if seen.core.is_ready(*role) {
            let has_new_suspicion = reading.suspicion.is_some() && reading.suspicion != self.last_suspicion;
            self.last_suspicion = reading.suspicion;
            let needs_test = self.result == PodResult::Pending || has_new_suspicion;
            if needs_test && self.open_since_unix.is_none() {
                self.open_since_unix = Some(reading.now_unix);
                self.opened_at = seen.now;
            }
        }
        self.take_answer(seen, reading.answer);

        let failure = match &self.result {
            PodResult::Failed(cause) => Some(brief(cause)),
            _ => None,
        };
        let network = match reading.flannel_backend {
            Some(backend) if seen.core.is_ready(*role) => {
                self.network.observe(seen, &backend, reading.round.as_ref())
            }
            _ => self.network.suspend(),
        };

        PodsSeen {
            result: combine_with_network(&self.result, &network),
            failed_part: failure.is_some().then_some(self.part),
            request: self.open_since_unix.map(|since| PodTestClaim {
                since,
                image: runtime.pause_image,
                failure,
            }),
            log: reading.log,
            network,
        }
    }

    fn take_answer(&mut self, seen: View<'_>, answer: Option<PodAnswer>) {
        let Some(since) = self.open_since_unix else { return };

        if let Some(answer) = answer.filter(|answer| answer.since == since) {
            if matches!(answer.result, PodResult::Passed | PodResult::Skipped) {
                self.open_since_unix = None;
            }
            self.result = answer.result;
            self.part = answer.part;
        } else if self.result == PodResult::Pending && seen.age(self.opened_at) >= ANSWER_TIMEOUT {
            // An unanswered test is skipped, not failed, because a failure could roll an upgrade back.
            self.result = PodResult::Skipped;
        }
    }
}

/// Combines the test's result with the network probes, because a pod must also reach the rest of the cluster.
fn combine_with_network(result: &PodResult, network: &NetworkSeen) -> PodResult {
    match (result, network.reach, &network.fault) {
        (PodResult::Passed, Reach::Unproven, _) => PodResult::Pending,
        (PodResult::Passed, Reach::CutOff, Some(fault)) => PodResult::Failed(fault.claim.failure.clone()),
        _ => result.clone(),
    }
}

/// Whether a server runs pod tests. It does not while Muster only watches a k3s that another tool installed.
fn can_test(server: &Claim) -> bool {
    !server.adoption.as_ref().is_some_and(|adoption| adoption.watched)
}

/// Whether there are live servers, and none of them runs pod tests.
fn has_no_tester(seen: View<'_>) -> bool {
    seen.other_servers().next().is_some() && !seen.other_servers().any(can_test)
}

/// The tests that this server must run. Each server tests itself, and the first by name also tests the agents.
pub fn list_assignments(seen: View<'_, PodTests>) -> Vec<Assignment> {
    if !seen.record.is_member_server()
        || seen.record.pending_adoption_step().is_some()
        || !seen.core.runs(Role::Server)
    {
        return Vec::new();
    }
    let assign = |node: &str, request: &PodTestClaim| Assignment {
        node: node.to_owned(),
        since: request.since,
        image: request.image.clone(),
    };

    let own = seen.own.test.request.as_ref();
    let mut assignments = Vec::from_iter(own.map(|request| assign(&seen.node.name, request)));

    let is_earlier_tester =
        |server: &Claim| server.name < seen.node.name && server.serves() && can_test(server);
    if !seen.other_servers().any(is_earlier_tester) {
        for agent in seen.live_members().filter(|claim| claim.role == Role::Agent) {
            assignments.extend(agent.restart.pod_test.as_ref().map(|request| assign(&agent.name, request)));
        }
    }
    assignments
}

/// The test of this machine, and the failures of the others.
fn report_tests(seen: View<'_, PodTests>) -> Vec<Why> {
    let others = seen.live_members().filter(|claim| claim.ready == Some(true)).filter_map(report_other_test);
    let own = report_own_test(seen).map(|why| why.about(&seen.node.name));

    own.into_iter().chain(others).take(MAX_REPORTS).collect()
}

fn describe_failure(node: &str, cause: &str) -> String {
    format!("{node} fails its pod test: {}", brief(cause))
}

fn describe_network_fault(node: &str, failure: &str) -> String {
    format!("on {node}, {}", brief(failure))
}

fn report_other_test(claim: &Claim) -> Option<Why> {
    let name = &claim.name;
    let (rule, detail) = match claim.restart.pod_test.as_ref().and_then(|test| test.failure.as_ref()) {
        Some(cause) => (Rule::PodsDoNotStart, describe_failure(name, cause)),
        None => {
            (Rule::PodNetwork, describe_network_fault(name, &claim.restart.pod_network.as_ref()?.failure))
        }
    };

    Some(Why::new(rule, detail, format!("run muster why on {name}")).about(name))
}

fn report_own_test(seen: View<'_, PodTests>) -> Option<Why> {
    let pods = &seen.own.test;
    let name = &seen.node.name;

    match (&pods.result, &pods.network.fault) {
        // The server's test has passed, so the failure comes from the network probes.
        (PodResult::Failed(cause), Some(fault)) if pods.failed_part.is_none() => {
            Some(Why::new(Rule::PodsDoNotStart, describe_failure(name, cause), fault.advice.clone()))
        }
        (PodResult::Failed(cause), _) => Some(report_failed_part(seen, cause)),
        (PodResult::Pending, _) => {
            let detail = format!("{name} has yet to show that a pod starts there, and reaches the cluster");
            Some(Why::new(Rule::PodTest, detail, "continues by itself"))
        }
        (PodResult::Skipped | PodResult::Passed, fault) => fault.as_ref().map(|fault| {
            Why::new(
                Rule::PodNetwork,
                describe_network_fault(name, &fault.claim.failure),
                fault.advice.clone(),
            )
        }),
    }
}

fn report_failed_part(seen: View<'_, PodTests>, cause: &str) -> Why {
    let pods = &seen.own.test;
    let name = &seen.node.name;
    let mut detail = describe_failure(name, cause);
    if let Some(line) = &pods.log.repeated_error {
        detail = format!("{}. k3s keeps logging: {line}", detail.trim_end_matches('.'));
    }

    let next = match pods.failed_part.unwrap_or_default() {
        Part::Start if seen.own.reading.suspicion.as_deref() == Some(DISK_PRESSURE) => format!(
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
        Part::Kubelet if pods.log.is_proxied => format!(
            "k3s has HTTPS_PROXY here, and NO_PROXY lacks {}: {}",
            seen.node.address,
            Rule::K3sProxy.advice().unwrap_or_default().replace('`', "")
        ),
        Part::Kubelet => format!(
            "allow TCP port {KUBELET_PORT} on {name}. If k3s has a proxy on the servers, add the network of the nodes \
             to NO_PROXY there. To check the host: muster doctor"
        ),
    };
    Why::new(Rule::PodsDoNotStart, detail, next)
}

#[cfg(test)]
mod tests;
