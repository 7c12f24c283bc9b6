//! `muster health`: reports this machine's health as an exit code, for load balancers, autoscaling groups and
//! scripts.
//!
//! It only judges the status file that the daemon (the "agent") writes, so it is just as fast during an outage. It
//! reads only fields that every version has, because agent and command may differ during an upgrade.

use std::path::Path;
use std::time::Duration;

use muster_core::status::StatusSummary;
use muster_core::types::{Phase, Rule, Why};
use muster_sys::edge::os::{MetadataExt, is_full};
use muster_sys::edge::{clock, fs};

use super::{STALE_AFTER_SECS, exit_code_of_phase};
use crate::cli::{DONE, FAILED, Invocation, PARKED, WAITING, print_json, runtime};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the machine may be parked before a wait ends.
const PARKING_GRACE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy)]
pub struct HealthQuery {
    /// Whether the node must be ready, and not only alive.
    pub ready: bool,
    /// How long to wait for success; `None` checks once.
    pub wait: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq)]
enum StatusRead {
    /// The status is missing or unreadable. The text is the message to print.
    Unavailable(String),
    /// The status is missing, and its file system is full.
    DiskFull(String),
    /// The machine is ready, but its test that pods can start is pending or has failed.
    PodTestNotPassed { line: String, has_failed: bool, age: i64 },
    /// The status, with the line to print if it is fresh. `age` is in seconds, and negative if the clock was set back.
    Status { phase: Phase, phase_name: String, name: String, line: String, age: i64 },
}

/// A judgement: the exit code, and one line for a person.
#[derive(Debug, Clone, PartialEq)]
struct Health {
    code: u8,
    line: String,
}

pub fn health(ctx: &Invocation, query: HealthQuery) -> anyhow::Result<u8> {
    let (reading, health) = runtime()?.block_on(wait_for_health(&ctx.status_path(), query));
    if ctx.json {
        let (phase, age) = match &reading {
            StatusRead::Unavailable(_) | StatusRead::DiskFull(_) => (None, None),
            StatusRead::Status { phase_name, age, .. } => (Some(phase_name.as_str()), Some(*age)),
            StatusRead::PodTestNotPassed { age, .. } => (Some(Phase::Serving.word()), Some(*age)),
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

async fn wait_for_health(path: &Path, query: HealthQuery) -> (StatusRead, Health) {
    let started_at = clock::now();
    let mut parked_since = None;
    loop {
        let reading = read_status_with_retry(path).await;
        let mut health = judge(&reading, query.ready);
        // Unlike a single check, a wait for readiness also waits for a pending pod test.
        let waits_for_readiness = query.ready && query.wait.is_some();
        if waits_for_readiness && matches!(reading, StatusRead::PodTestNotPassed { .. }) {
            health.code = WAITING;
        }

        let now = clock::now();
        parked_since = if health.code == PARKED { parked_since.or(Some(now)) } else { None };
        let parked_for = parked_since.map(|since| now - since);
        if health.code == DONE || !keeps_waiting(query.wait, now - started_at, parked_for) {
            return (reading, health);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn keeps_waiting(wait: Option<Duration>, waited: Duration, parked: Option<Duration>) -> bool {
    wait.is_some_and(|wait| waited < wait) && parked.is_none_or(|parked| parked < PARKING_GRACE)
}

/// Retries once if the status is missing or invalid: on a full disk, the agent cannot replace it atomically.
async fn read_status_with_retry(path: &Path) -> StatusRead {
    let reading = read_status(path);
    if !matches!(reading, StatusRead::Unavailable(_)) {
        return reading;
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
            return StatusRead::DiskFull(format!("{}: {line}", path.display()));
        }
        Ok(None) => return StatusRead::Unavailable(crate::cli::advice::not_running().to_owned()),
        Err(error) => return StatusRead::Unavailable(error.to_string()),
    };
    let Some(summary) = StatusSummary::read(&text) else {
        return StatusRead::Unavailable(format!("{} is not a status", path.display()));
    };

    let written_unix = summary.written_unix.or_else(|| {
        let file = fs::known_metadata(path).assume_absent("a status without a time counts as stale");
        file.map(|file| file.mtime())
    });
    let age = clock::wall_seconds().saturating_sub(written_unix.unwrap_or(0));
    let is_serving = summary.phase == Phase::Serving;
    if is_serving
        && age.abs() <= STALE_AFTER_SECS
        && let Some(test) = find_pod_test(&text, &summary.name)
    {
        let line = format!("{}: {}: {}: {}", summary.name, summary.phase_name, test.rule, test.detail);
        return StatusRead::PodTestNotPassed { line, has_failed: test.rule == Rule::PodsDoNotStart, age };
    }

    let StatusSummary { phase, phase_name, name, why, .. } = summary;
    let reason = if is_serving { find_own_fault(&text, &name) } else { why };
    let line = match reason {
        Some((rule, detail)) => format!("{name}: {phase_name}: {rule}: {detail}"),
        None => format!("{name}: {phase_name}"),
    };
    StatusRead::Status { phase, phase_name, name, line, age }
}

/// The rule and detail of a fault that this machine reports about itself although it is ready.
fn find_own_fault(status: &str, name: &str) -> Option<(String, String)> {
    let status: serde_json::Value = serde_json::from_str(status).ok()?;
    for why in status["why"].as_array()? {
        let (Some(rule), Some(detail)) = (why["rule"].as_str(), why["detail"].as_str()) else { continue };
        let is_unwell = rule == Rule::MachineUnwell.name() && why["machine"] == name;
        if is_unwell || rule == Rule::K3sSettingsFailed.name() {
            return Some((rule.to_owned(), detail.to_owned()));
        }
    }
    None
}

/// This machine's own pod test, while it is pending or fails.
fn find_pod_test(status: &str, name: &str) -> Option<Why> {
    #[derive(serde::Deserialize)]
    struct Reasons {
        why: Vec<Why>,
    }

    let reasons: Reasons = serde_json::from_str(status).ok()?;
    let is_pod_test = |why: &Why| why.has_any_rule(&[Rule::PodTest, Rule::PodsDoNotStart]);
    reasons.why.into_iter().find(|why| is_pod_test(why) && why.machine.as_deref() == Some(name))
}

/// Turns the status into an exit code. Unless it must be ready, a waiting machine is healthy, because a
/// replacement would wait too.
fn judge(reading: &StatusRead, needs_ready: bool) -> Health {
    let (code, line) = match reading {
        StatusRead::Unavailable(line) => (FAILED, line.clone()),
        // It is unknown whether the agent runs, which is no reason to replace the machine.
        StatusRead::DiskFull(line) => (if needs_ready { WAITING } else { DONE }, line.clone()),
        // A pending pod test is healthy: every start of Muster repeats it, which must not affect a load balancer.
        StatusRead::PodTestNotPassed { line, has_failed, .. } => {
            (if needs_ready && *has_failed { WAITING } else { DONE }, line.clone())
        }
        // A running agent writes every few seconds, so a time far in the future (the clock was set back) is stale, too.
        StatusRead::Status { name, age, .. } if age.abs() > STALE_AFTER_SECS => {
            (FAILED, format!("{name}: Muster wrote its last status {age} s ago: it is stopped or hung"))
        }
        StatusRead::Status { phase, line, .. } if needs_ready || *phase == Phase::Parked => {
            (exit_code_of_phase(*phase), line.clone())
        }
        StatusRead::Status { line, .. } => (DONE, line.clone()),
    };
    Health { code, line }
}

#[cfg(test)]
mod tests {
    use muster_core::status::parked_status;

    use super::*;

    fn status_in(phase: Phase, age: i64) -> StatusRead {
        let line = format!("node1: {}: some-rule: detail", phase.word());
        StatusRead::Status { phase, phase_name: phase.word().into(), name: "node1".into(), line, age }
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
            assert_eq!(judge(&status_in(phase, 3), false).code, alive, "{phase}");
            assert_eq!(judge(&status_in(phase, 3), true).code, ready, "{phase} --ready");
        }
    }

    #[test]
    fn a_silent_agent_is_not_well_whatever_it_said_last() {
        for age in [31, 86_400, -31] {
            let health = judge(&status_in(Phase::Serving, age), true);
            assert_eq!(health.code, FAILED, "{age}");
            assert!(health.line.contains(&format!("{age} s ago")), "{}", health.line);
        }
        for age in [-30, 0, 30] {
            assert_eq!(judge(&status_in(Phase::Serving, age), true).code, DONE, "{age}");
        }
        assert_eq!(
            judge(&StatusRead::Unavailable("gone".into()), false),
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
            let mut status = parked_status("lab", "node1", why, clock::wall_seconds());
            status.phase = Phase::Serving;
            fs::write_atomic(&path, &serde_json::to_vec(&status).unwrap(), 0o644).unwrap();
            judge(&read_status(&path), true)
        };
        assert_eq!(serving("node10").line, "node1: serving");
        let line = "node1: serving: machine-unwell: node1 is not well".into();
        assert_eq!(serving("node1"), Health { code: DONE, line });
        assert_eq!(judge(&status_in(Phase::Parked, 0), true).line, "node1: parked: some-rule: detail");
    }

    #[tokio::test]
    async fn a_pending_pod_test_fails_a_wait_and_not_a_single_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("status.json");
        let pending = Why::new(Rule::PodTest, "pending", "").about("node1");
        let mut status = parked_status("lab", "node1", vec![pending], clock::wall_seconds());
        status.phase = Phase::Serving;
        fs::write_atomic(&path, &serde_json::to_vec(&status).unwrap(), 0o644).unwrap();

        for (wait, code) in [(None, DONE), (Some(Duration::ZERO), WAITING)] {
            assert_eq!(wait_for_health(&path, HealthQuery { ready: true, wait }).await.1.code, code);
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
            StatusRead::Unavailable(line) => line,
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
        let status = parked_status("lab", "node1", Vec::new(), clock::wall_seconds());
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
        let full = StatusRead::DiskFull("no room".into());
        assert_eq!((judge(&full, false).code, judge(&full, true).code), (DONE, WAITING));
    }
}
