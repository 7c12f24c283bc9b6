//! Decides when a machine must show that it runs a pod, which server tests it, and what people are told.
//!
//! A Ready Node proves little, so every start of k3s opens a test. An agent may not create pods: it asks in its
//! claim, and a server answers. The result never changes the phase, so no repair of a quorum waits for it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Observed;
use crate::gossip::{Claim, PodTestClaim, Role};
use crate::ledger::Data;
use crate::types::{Rule, Why, brief};

/// How long a machine waits for a first answer. A later one still counts.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(150);
const MOST_REPORTED: usize = 7;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodResult {
    /// The test is off, or does not apply.
    #[default]
    Skipped,
    Pending,
    Passed,
    /// With Kubernetes's own words.
    Failed(String),
}

/// A server's answer to the request with this [`PodTestClaim::since`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodAnswer {
    pub since: i64,
    pub result: PodResult,
}

/// The containerd that k3s has configured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Runtime {
    /// Changes with every start of k3s.
    pub start: i64,
    /// The one image that every machine with pods has.
    pub pause_image: String,
}

#[derive(Debug, Clone, Default)]
pub struct PodReading {
    /// `None` if the test is off, or k3s runs no containerd of its own.
    pub runtime: Option<Runtime>,
    pub answer: Option<PodAnswer>,
    /// Names a taint or a stuck pod. Each new one opens another test.
    pub suspect: Option<String>,
    pub repeated_error: Option<String>,
    pub now_unix: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodsSeen {
    pub result: PodResult,
    /// Open until the test passes or is skipped.
    pub request: Option<PodTestClaim>,
    /// From k3s's log, while the test fails.
    pub repeated_error: Option<String>,
}

/// The memory of one start of k3s.
#[derive(Debug, Default)]
pub(super) struct PodTest {
    start: Option<i64>,
    result: PodResult,
    open_since_unix: Option<i64>,
    opened: Duration,
    suspect: Option<String>,
}

impl PodTest {
    pub(super) fn observe(&mut self, seen: &Observed, reading: PodReading) -> PodsSeen {
        let (Some(runtime), Data::Member { role, .. }) = (reading.runtime, &seen.record.data) else {
            *self = Self::default();
            return PodsSeen::default();
        };
        if seen.record.adopting().is_some() || *role == Role::Agent && has_no_tester(seen) {
            return PodsSeen::default();
        }
        if self.start != Some(runtime.start) {
            *self = Self { start: Some(runtime.start), result: PodResult::Pending, ..Self::default() };
        }

        if seen.is_ready(*role) {
            let has_new_suspect = reading.suspect.is_some() && reading.suspect != self.suspect;
            self.suspect = reading.suspect;
            if self.open_since_unix.is_none() && (self.result == PodResult::Pending || has_new_suspect) {
                self.open_since_unix = Some(reading.now_unix);
                self.opened = seen.now;
            }
        }
        self.take_answer(seen, reading.answer);

        let failure = match &self.result {
            PodResult::Failed(cause) => Some(brief(cause)),
            _ => None,
        };
        PodsSeen {
            result: self.result.clone(),
            request: self.open_since_unix.map(|since| PodTestClaim {
                since,
                image: runtime.pause_image,
                failure,
            }),
            repeated_error: reading.repeated_error,
        }
    }

    fn take_answer(&mut self, seen: &Observed, answer: Option<PodAnswer>) {
        let Some(since) = self.open_since_unix else { return };

        if let Some(answer) = answer.filter(|answer| answer.since == since) {
            if matches!(answer.result, PodResult::Passed | PodResult::Skipped) {
                self.open_since_unix = None;
            }
            self.result = answer.result;
        } else if self.result == PodResult::Pending && seen.age(self.opened) >= ANSWER_TIMEOUT {
            // A test that nobody ran must not roll a release back.
            self.result = PodResult::Skipped;
        }
    }
}

/// Whether a server's Muster answers requests.
fn can_test(server: &Claim) -> bool {
    let is_older = |version: &str| ["0.1.", "0.2.", "0.3."].iter().any(|old| version.starts_with(old));
    let only_watches = server.adoption.as_ref().is_some_and(|adoption| adoption.watched);

    !only_watches && !server.muster_version.as_deref().is_none_or(is_older)
}

fn has_no_tester(seen: &Observed) -> bool {
    seen.other_servers().next().is_some() && !seen.other_servers().any(can_test)
}

/// A test that this server runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Assignment {
    pub node: String,
    pub since: i64,
    pub image: String,
}

/// Each server tests itself. The first by name also tests the agents.
pub fn list_assignments(seen: &Observed) -> Vec<Assignment> {
    if !seen.record.is_member_server() || seen.record.adopting().is_some() || !seen.runs(Role::Server) {
        return Vec::new();
    }
    let assign = |node: &str, request: &PodTestClaim| Assignment {
        node: node.to_owned(),
        since: request.since,
        image: request.image.clone(),
    };

    let own = seen.heal.restart.wellness.pods.request.as_ref();
    let mut assignments = Vec::from_iter(own.map(|request| assign(&seen.node.name, request)));

    let comes_first = |server: &Claim| server.name < seen.node.name && server.serves() && can_test(server);
    if !seen.other_servers().any(comes_first) {
        for agent in seen.live_in_own().filter(|claim| claim.role == Role::Agent) {
            assignments.extend(agent.restart.pod_test.as_ref().map(|request| assign(&agent.name, request)));
        }
    }
    assignments
}

/// The test of this machine, and the failures of the others.
pub(super) fn report_tests(seen: &Observed) -> Vec<Why> {
    let others = seen.live_in_own().filter(|claim| claim.ready == Some(true)).filter_map(|claim| {
        let cause = claim.restart.pod_test.as_ref()?.failure.as_ref()?;
        let next = format!("run muster why on {}", claim.name);
        Some(Why::new(Rule::PodsDoNotStart, describe_failure(&claim.name, cause), next).about(&claim.name))
    });

    let own = report_own_test(seen).map(|why| why.about(&seen.node.name));
    own.into_iter().chain(others).take(MOST_REPORTED).collect()
}

fn describe_failure(node: &str, cause: &str) -> String {
    format!("{node} fails its pod test: {}", brief(cause))
}

fn report_own_test(seen: &Observed) -> Option<Why> {
    let pods = &seen.heal.restart.wellness.pods;
    let name = &seen.node.name;
    let mut detail = match &pods.result {
        PodResult::Skipped | PodResult::Passed => return None,
        PodResult::Pending => {
            let detail = format!("{name} has yet to show that it can start a pod");
            return Some(Why::new(Rule::PodTest, detail, "continues by itself"));
        }
        PodResult::Failed(cause) => describe_failure(name, cause),
    };
    if let Some(line) = &pods.repeated_error {
        detail = format!("{}. k3s keeps logging: {line}", detail.trim_end_matches('.'));
    }

    let next = format!(
        "fix that cause; the test repeats by itself. If it names a webhook, set the webhook's failurePolicy to \
         Ignore until its pod runs. For more: kubectl describe node {name}"
    );
    Some(Why::new(Rule::PodsDoNotStart, detail, next))
}

#[cfg(test)]
mod tests;
