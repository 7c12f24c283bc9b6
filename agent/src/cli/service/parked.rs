//! Reports the service's state while it cannot start its loop.

use std::path::Path;
use std::time::Duration;

use crate::edge::clock;
use crate::engine::report::metrics::Metrics;
use crate::report::status::stuck;
use crate::types::Why;

/// The failure that was last reported for a node that cannot tick.
pub(crate) struct ShownFailure {
    /// When the failure began, as time since boot.
    since: Duration,
    why: Vec<Why>,
}

/// Reports a node that cannot tick in the status file, in the log and to systemd.
pub(crate) fn park(
    run_dir: &Path,
    cluster: &str,
    name: Option<&str>,
    why: &[Why],
    metrics: &Metrics,
    shown: &mut Option<ShownFailure>,
) {
    let now = clock::since_boot();
    let before = shown.take();
    if before.as_ref().is_none_or(|shown| shown.why != why) {
        for why in why {
            tracing::error!(rule = %why.rule, next = %why.next, "{}", why.detail);
        }
    }
    let since = before.map_or(now, |shown| shown.since);
    *shown = Some(ShownFailure { since, why: why.to_vec() });
    let host = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let mut status = stuck(cluster, name.unwrap_or(&host), why.to_vec(), clock::wall_seconds());
    status.since_seconds = now.saturating_sub(since).as_secs_f64();
    status.notes.extend(metrics.why());
    crate::report::file::write_status(&crate::report::file::status_path(run_dir), &status);
    metrics.show(status, Vec::new);
    ready_and_alive();
    if let Some(first) = why.first() {
        let line = format!("parked: {}", first.detail);
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Status(&line)]);
    }
}

/// A parked agent counts as started: systemd must neither wait for it nor kill it.
pub(crate) fn ready_and_alive() {
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready, sd_notify::NotifyState::Watchdog]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::fs;
    use crate::types::Rule;

    #[test]
    fn a_node_that_cannot_tick_says_for_how_long() {
        let run_dir = tempfile::tempdir().unwrap();
        let minute = Duration::from_secs(60);
        let since = |mut shown: Option<ShownFailure>| {
            let why = [Why::new(Rule::ConfigurationRefused, "a slip", "")];
            park(run_dir.path(), "lab", Some("node1"), &why, &Metrics::begin(None), &mut shown);
            let text = fs::read_text(&crate::report::file::status_path(run_dir.path())).unwrap().unwrap();
            let status: serde_json::Value = serde_json::from_str(&text).unwrap();
            status["since_seconds"].as_f64().unwrap()
        };
        assert!(since(None) < 1.0);
        let before = ShownFailure { since: clock::since_boot().saturating_sub(minute), why: Vec::new() };
        assert!(since(Some(before)) >= 60.0);
    }
}
