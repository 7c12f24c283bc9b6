//! `muster health`: reports this machine's health as an exit code, for load balancers, autoscaling groups and
//! scripts.
//!
//! It only judges the agent's last status, so it is just as fast during an outage. It reads only fields that
//! every version has, because agent and command may differ during an upgrade.

use std::path::Path;
use std::time::Duration;

use muster_core::status::StatusSummary;
use muster_core::types::{Phase, Rule, Why};
use muster_sys::edge::os::{MetadataExt, is_full};
use muster_sys::edge::{clock, fs};

use super::{OLD, code};
use crate::cli::{DONE, FAILED, Invocation, PARKED, WAITING, print_json, runtime};

/// How often the status is read during a wait.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the machine may be parked (blocked until an operator acts or the cause is gone) before a wait ends.
const PARKING_GRACE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy)]
pub struct HealthQuery {
    /// Whether the node must be ready, and not only alive.
    pub ready: bool,
    /// How long to wait for success; `None` checks once.
    pub wait: Option<Duration>,
}

/// The result of reading the status file.
#[derive(Debug, Clone, PartialEq)]
enum StatusRead {
    /// The status is missing or unreadable.
    Nothing(String),
    /// There is no status, and its file system is full.
    Full(String),
    /// The machine is ready, but its test that pods can start is pending or has failed.
    WithoutPods { line: String, has_failed: bool, age: i64 },
    /// The status, with its age in seconds. The age is negative if the clock was set back since.
    Status { phase: Phase, word: String, name: String, why: String, age: i64 },
}

/// A judgement: the exit code, and one line for a person.
#[derive(Debug, Clone, PartialEq)]
struct Health {
    code: u8,
    line: String,
}

pub fn health(ctx: &Invocation, asked: HealthQuery) -> anyhow::Result<u8> {
    let (seen, health) = runtime()?.block_on(awaited(&ctx.status_path(), asked));
    if ctx.json {
        let (phase, age) = match &seen {
            StatusRead::Nothing(_) | StatusRead::Full(_) => (None, None),
            StatusRead::Status { word, age, .. } => (Some(word.as_str()), Some(*age)),
            StatusRead::WithoutPods { age, .. } => (Some(Phase::Serving.word()), Some(*age)),
        };
        let healthy = health.code == DONE;
        print_json(&serde_json::json!({
            "healthy": healthy, "code": health.code, "phase": phase, "age_seconds": age, "line": health.line
        }))?;
    } else {
        paragraph!("{}", health.line);
    }
    Ok(health.code)
}

/// Polls until the machine is healthy or the wait is over.
async fn awaited(path: &Path, asked: HealthQuery) -> (StatusRead, Health) {
    let began = clock::now();
    let mut parked_since = None;
    loop {
        let seen = seen(path).await;
        let mut health = judge(&seen, asked.ready);
        if asked.ready && asked.wait.is_some() && matches!(seen, StatusRead::WithoutPods { .. }) {
            health.code = WAITING;
        }

        let now = clock::now();
        parked_since = (health.code == PARKED).then(|| parked_since.unwrap_or(now));
        let parked = parked_since.map(|since| now - since);
        if health.code == DONE || !keeps_waiting(asked.wait, now - began, parked) {
            return (seen, health);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the wait goes on: its time is not over, and the machine has not been parked for too long.
fn keeps_waiting(wait: Option<Duration>, waited: Duration, parked: Option<Duration>) -> bool {
    wait.is_some_and(|wait| waited < wait) && parked.is_none_or(|parked| parked < PARKING_GRACE)
}

/// Reads the status, and retries once if it is missing or invalid, because on a full disk it is overwritten in
/// place.
async fn seen(path: &Path) -> StatusRead {
    let seen = read_status(path);
    if !matches!(seen, StatusRead::Nothing(_)) {
        return seen;
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    read_status(path)
}

fn read_status(path: &Path) -> StatusRead {
    let text = match fs::read_text(path) {
        Ok(Some(text)) => text,
        Ok(None) if path.parent().is_some_and(is_full) => {
            let line = "there is no space for the status file: free some. systemctl status muster says \
                        whether Muster runs";
            return StatusRead::Full(format!("{}: {line}", path.display()));
        }
        Ok(None) => {
            return StatusRead::Nothing(crate::cli::advice::not_running().to_owned());
        }
        Err(error) => return StatusRead::Nothing(error.to_string()),
    };
    let Some(summary) = StatusSummary::read(&text) else {
        return StatusRead::Nothing(format!("{} is not a status", path.display()));
    };
    let why =
        if summary.phase == Phase::Serving { find_own_fault(&text, &summary.name) } else { summary.why };
    let why = why.map(|(rule, detail)| format!(": {rule}: {detail}")).unwrap_or_default();
    let modified = || fs::known_metadata(path).assume_absent("the status then counts as old");
    let written = summary.written_unix.or_else(|| Some(modified()?.mtime()));
    let age = clock::wall_seconds().saturating_sub(written.unwrap_or(0));
    if summary.phase == Phase::Serving
        && age.abs() <= OLD
        && let Some(test) = find_pod_test(&text, &summary.name)
    {
        let line = format!("{}: {}: {}: {}", summary.name, summary.phase_name, test.rule, test.detail);
        return StatusRead::WithoutPods { line, has_failed: test.rule == Rule::PodsDoNotStart, age };
    }
    StatusRead::Status { phase: summary.phase, word: summary.phase_name, name: summary.name, why, age }
}

/// The rule and detail of a fault that this machine reports about itself although it is ready.
fn find_own_fault(status: &str, name: &str) -> Option<(String, String)> {
    let status: serde_json::Value = serde_json::from_str(status).ok()?;
    status["why"].as_array()?.iter().find_map(|why| {
        let (rule, detail) = why["rule"].as_str().zip(why["detail"].as_str())?;
        let is_own = rule == Rule::MachineUnwell.name() && why["machine"] == name;
        (is_own || rule == Rule::K3sSettingsFailed.name()).then(|| (rule.to_owned(), detail.to_owned()))
    })
}

/// This machine's own pod test, while it is pending or fails.
fn find_pod_test(status: &str, name: &str) -> Option<Why> {
    #[derive(serde::Deserialize)]
    struct Reasons {
        why: Vec<Why>,
    }

    let reasons: Reasons = serde_json::from_str(status).ok()?;
    let is_own = |why: &Why| why.machine.as_deref() == Some(name);
    reasons.why.into_iter().find(|why| why.is_any(&[Rule::PodTest, Rule::PodsDoNotStart]) && is_own(why))
}

/// Turns the status into an exit code. Without `ready`, a waiting machine is healthy, because a replacement would
/// wait too.
fn judge(seen: &StatusRead, ready: bool) -> Health {
    let (phase, word, name, why, age) = match seen {
        StatusRead::Nothing(line) => return Health { code: FAILED, line: line.clone() },
        // It is unknown whether the agent runs, which is no reason to replace the machine.
        StatusRead::Full(line) => {
            return Health { code: if ready { WAITING } else { DONE }, line: line.clone() };
        }
        // A pending pod test is healthy: every start of Muster repeats it, which must not affect a load balancer.
        StatusRead::WithoutPods { line, has_failed, .. } => {
            return Health { code: if ready && *has_failed { WAITING } else { DONE }, line: line.clone() };
        }
        StatusRead::Status { phase, word, name, why, age } => (*phase, word, name, why, *age),
    };
    // A running agent writes every few seconds, even after the clock was set back.
    if age.abs() > OLD {
        let line = format!("{name}: Muster wrote its last status {age} s ago: it is stopped or hung");
        return Health { code: FAILED, line };
    }
    let code = if ready || phase == Phase::Parked { code(phase) } else { DONE };
    Health { code, line: format!("{name}: {word}{why}") }
}

#[cfg(test)]
mod tests {
    use muster_core::status::stuck;

    use super::*;

    fn word(phase: Phase, age: i64) -> StatusRead {
        let (word, why) = (phase.word().into(), ": some-rule: detail".into());
        StatusRead::Status { phase, word, name: "node1".into(), why, age }
    }

    #[test]
    fn every_phase_has_its_code_with_and_without_ready() {
        let cases = [
            (Phase::Preparing, DONE, WAITING),
            (Phase::Seeking, DONE, WAITING),
            (Phase::Electing, DONE, WAITING),
            (Phase::Founding, DONE, WAITING),
            (Phase::Joining, DONE, WAITING),
            (Phase::Serving, DONE, DONE),
            (Phase::Degraded, DONE, WAITING),
            (Phase::Parked, PARKED, PARKED),
            // A phase of a newer agent.
            (Phase::Unknown, DONE, WAITING),
        ];
        for (phase, alive, ready) in cases {
            assert_eq!(judge(&word(phase, 3), false).code, alive, "{phase}");
            assert_eq!(judge(&word(phase, 3), true).code, ready, "{phase} --ready");
        }
    }

    #[test]
    fn a_silent_agent_is_not_well_whatever_it_said_last() {
        for age in [31, 86_400, -31] {
            let health = judge(&word(Phase::Serving, age), true);
            assert_eq!(health.code, FAILED, "{age}");
            assert!(health.line.contains(&format!("{age} s ago")), "{}", health.line);
        }
        for age in [-30, 0, 30] {
            assert_eq!(judge(&word(Phase::Serving, age), true).code, DONE, "{age}");
        }
        assert_eq!(
            judge(&StatusRead::Nothing("gone".into()), false),
            Health { code: FAILED, line: "gone".into() }
        );
    }

    #[test]
    fn the_line_names_what_blocks_and_nothing_when_nothing_does() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("status.json");
        let serving = |unhealthy: &'static str| {
            let why = vec![
                Why::new(Rule::Serving, "server", ""),
                Why::new(Rule::MachineUnwell, format!("{unhealthy} is not well"), "").about(unhealthy),
            ];
            let mut status = stuck("lab", "node1", why, clock::wall_seconds());
            status.phase = Phase::Serving;
            fs::write_atomic(&path, &serde_json::to_vec(&status).unwrap(), 0o644).unwrap();
            judge(&read_status(&path), true)
        };
        assert_eq!(serving("node10").line, "node1: serving");
        let line = "node1: serving: machine-unwell: node1 is not well".into();
        assert_eq!(serving("node1"), Health { code: DONE, line });
        assert_eq!(judge(&word(Phase::Parked, 0), true).line, "node1: parked: some-rule: detail");
    }

    #[tokio::test]
    async fn a_pending_pod_test_fails_a_wait_and_not_a_single_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("status.json");
        let pending = Why::new(Rule::PodTest, "pending", "").about("node1");
        let mut status = stuck("lab", "node1", vec![pending], clock::wall_seconds());
        status.phase = Phase::Serving;
        fs::write_atomic(&path, &serde_json::to_vec(&status).unwrap(), 0o644).unwrap();

        for (wait, code) in [(None, DONE), (Some(Duration::ZERO), WAITING)] {
            assert_eq!(awaited(&path, HealthQuery { ready: true, wait }).await.1.code, code);
        }
    }

    #[test]
    fn a_wait_ends_at_its_bound_and_soon_when_a_person_is_needed() {
        let seconds = Duration::from_secs;
        let cases = [
            (None, 0, None, false),
            (Some(60), 0, None, true),
            (Some(60), 59, None, true),
            (Some(60), 60, None, false),
            (Some(60), 20, Some(14), true),
            (Some(60), 20, Some(15), false),
        ];
        for (wait, waited, parked, expected) in cases {
            let outcome = keeps_waiting(wait.map(seconds), seconds(waited), parked.map(seconds));
            assert_eq!(outcome, expected, "{wait:?} {waited} {parked:?}");
        }
    }

    #[test]
    fn a_status_that_is_not_there_or_not_one_is_said_by_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("status.json");
        let nothing = |seen: StatusRead| match seen {
            StatusRead::Nothing(line) => line,
            other => panic!("{other:?}"),
        };
        assert!(nothing(read_status(&path)).contains("is not running here"));
        muster_sys::edge::fs::write_atomic(&path, b"{\"version\"", 0o644).unwrap();
        assert!(nothing(read_status(&path)).contains("is not a status"));
    }

    #[test]
    fn a_status_of_another_version_never_ends_a_machine() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("status.json");
        let status = stuck("lab", "node1", Vec::new(), clock::wall_seconds());
        let whole = serde_json::to_value(&status).unwrap();
        let fields: Vec<String> = whole.as_object().unwrap().keys().cloned().collect();
        for field in &fields {
            for change in ["removed", "another form"] {
                let mut value = whole.clone();
                value["phase"] = "serving".into();
                if change == "removed" {
                    value.as_object_mut().unwrap().remove(field);
                } else {
                    value[field] = serde_json::json!({ "of": "a later version" });
                }
                muster_sys::edge::fs::write_atomic(&path, value.to_string().as_bytes(), 0o644).unwrap();
                let seen = read_status(&path);
                assert_eq!(judge(&seen, false).code, DONE, "{field} {change}: {seen:?}");
                assert_ne!(judge(&seen, true).code, FAILED, "{field} {change}: {seen:?}");
            }
        }
    }

    #[test]
    fn a_machine_without_room_for_a_status_is_not_replaced() {
        let full = StatusRead::Full("no room".into());
        assert_eq!((judge(&full, false).code, judge(&full, true).code), (DONE, WAITING));
    }
}
