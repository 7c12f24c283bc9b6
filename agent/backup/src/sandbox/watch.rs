//! Starts the sandbox, and follows it until it has a result.

use std::path::Path;
use std::time::Duration;

use anyhow::anyhow;
use muster_core::types::{Known, Rule};
use muster_k3s::service::logtext;
use muster_sys::edge::systemd::Init;
use muster_sys::edge::{clock, fs};

use super::count::Counted;
use super::failure::SandboxFailure;
use super::limits;
use super::unit::service;
use crate::rehearsal::Rehearsal;

/// Starts the sandbox, and waits until `muster backup count`, which the unit runs next to k3s, has written its result.
pub(super) async fn start_and_count(
    init: &dyn Init,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
    start_line: &str,
    timeout: Duration,
    free_mib: u64,
) -> Result<u64, SandboxFailure> {
    let service = service(rehearsal);
    let is_rehearsal = rehearsal.is_some();
    let poll_interval = Duration::from_millis(if is_rehearsal { 1_000 } else { 250 });
    // A rehearsal of the kubelet ignores the count, because the API may serve before the kubelet reads its arguments.
    let ends_with_count = !rehearsal.is_some_and(Rehearsal::is_kubelet_rehearsal);

    // Note when the unit last failed, so that an old failure does not count for this run.
    let old_failure_at = match init.state(service).await {
        Known::Yes(state) if state.active == "failed" => Some(state.since_monotonic_us),
        _ => None,
    };
    init.start(service).await?;

    let deadline = clock::now() + timeout;
    let counted = sandbox.join("counted.json");
    while clock::now() < deadline {
        let state = init.state(service).await;
        let has_failed = state.yes().is_some_and(|state| {
            state.active == "failed" && Some(state.since_monotonic_us) != old_failure_at
        });
        // "activating" is a state of this run too: if k3s has ended, systemd sets the unit's `result`, but leaves it
        // "activating" while `count` waits for k3s.
        let this_run = state.yes().filter(|state| has_failed || state.active == "activating");
        if limits::ran_out_of_memory(Path::new("/"), service, this_run) {
            return Err(anyhow!("the sandbox ran out of memory, of which {free_mib} MiB were free").into());
        }
        if ends_with_count && let Known::Yes(text) = fs::known_text(&counted) {
            return parse_count(&text);
        }

        // Check the log too, because systemd may still wait for the count although k3s has exited. A rehearsal
        // always does so, and a drill only once systemd has seen an exit code.
        let has_exited = this_run.is_some_and(|state| state.result == "exit-code");
        let should_check_log = is_rehearsal || has_exited;
        if should_check_log && let Some(fatal_line) = read_fatal_line(init, service, start_line).await {
            return Err(SandboxFailure::Bad(format!("k3s has exited: {fatal_line}")));
        }
        if has_failed {
            let log = read_end_of_log(init, service).await;
            return Err(SandboxFailure::Bad(format!("k3s did not start with it: {log}")));
        }
        tokio::time::sleep(poll_interval).await;
    }
    Err(SandboxFailure::Bad(format!("its API did not answer within {} s", timeout.as_secs())))
}

/// The number of objects, or the failure, that `count` has written.
fn parse_count(text: &str) -> Result<u64, SandboxFailure> {
    match serde_json::from_str(text)? {
        Counted::Ok(objects) => Ok(objects),
        Counted::Err(cause) => Err(SandboxFailure::Bad(cause)),
    }
}

/// The fatal line in the service's log. `None` also if the log cannot be read.
async fn read_fatal_line(init: &dyn Init, service: &str, start_line: &str) -> Option<String> {
    let Known::Yes(log) = init.tail(service, /* lines: */ 1_000).await else { return None };
    find_fatal_line(&log, start_line)
}

/// The last lines of the service's log, joined into one.
async fn read_end_of_log(init: &dyn Init, service: &str) -> String {
    let log = init.tail(service, /* lines: */ 3).await.yes().cloned().unwrap_or_default();
    Vec::from_iter(log.lines().map(logtext::clean)).join("; ")
}

/// The first fatal line that k3s has logged after `start_line`, the line with which this run began.
fn find_fatal_line(log: &str, start_line: &str) -> Option<String> {
    let is_fatal = |line: &&str| {
        logtext::classify(line).is_some_and(|found| {
            matches!(found.rule, Rule::K3sComponentArgument | Rule::K3sFilesNewer | Rule::K3sFatal)
        })
    };
    if !log.contains(start_line) {
        return None;
    }
    let newest_first = log.lines().rev().take_while(|line| !line.contains(start_line));
    newest_first.filter(is_fatal).last().map(logtext::clean)
}
