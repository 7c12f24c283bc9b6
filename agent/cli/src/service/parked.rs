//! Reports that the service is parked: it runs, but cannot start its control loop, as with invalid settings.

use std::path::Path;

use muster_config::Flags;
use muster_core::status::parked_status;
use muster_core::types::{Instant, Why};
use muster_sys::edge::clock;

use muster_daemon::engine::report::console::Console;
use muster_daemon::engine::report::metrics::Metrics;

/// Publishes why the node is parked: in the status file, the log, the console and the metrics, and to systemd.
pub(crate) struct ParkedReporter<'a> {
    run_dir: &'a Path,
    cluster: &'a str,
    name: Option<&'a str>,
    parked_since: Option<Instant>,
    /// The reason that was logged last, so that it is not logged on every retry.
    logged: Option<Why>,
    console: Option<Console>,
}

impl<'a> ParkedReporter<'a> {
    pub(crate) fn new(run_dir: &'a Path, cluster: &'a str, name: Option<&'a str>) -> Self {
        Self {
            run_dir,
            cluster,
            name,
            parked_since: None,
            logged: None,
            console: Console::of_service(run_dir),
        }
    }

    /// For a node whose settings cannot be read yet.
    pub(crate) fn of_flags(flags: &'a Flags) -> Self {
        let run_dir = Path::new(flags.run_dir.as_deref().unwrap_or("/run/muster"));
        Self::new(run_dir, flags.cluster.as_deref().unwrap_or(""), flags.node_name.as_deref())
    }

    pub(crate) fn report(&mut self, why: Why, metrics: &Metrics) {
        let now = clock::now();
        if self.logged.as_ref() != Some(&why) {
            tracing::error!(rule = %why.rule, next = %why.next, "{}", why.detail);
        }
        self.logged = Some(why.clone());
        let line = format!("parked: {}", why.detail);
        let hostname =
            nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let mut status =
            parked_status(self.cluster, self.name.unwrap_or(&hostname), vec![why], clock::wall_seconds());
        status.commit = muster_daemon::commit::get().map(str::to_owned);
        status.since_seconds = (now - *self.parked_since.get_or_insert(now)).as_secs_f64();
        status.notes.extend(metrics.find_fault());
        muster_report::file::write_status(&muster_report::file::status_path(self.run_dir), &status);
        if let Some(console) = &mut self.console {
            console.show(now, &status);
        }
        metrics.show(status, /* read_decisions */ Vec::new);
        notify_ready_and_alive();
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Status(&line)]);
    }
}

/// Tells systemd that the service is ready and alive, so that it neither awaits nor kills a parked service.
pub(crate) fn notify_ready_and_alive() {
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready, sd_notify::NotifyState::Watchdog]);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_core::types::Rule;
    use muster_sys::edge::fs;

    use super::*;

    #[test]
    fn a_node_that_cannot_tick_says_for_how_long() {
        let run_dir = tempfile::tempdir().unwrap();
        let minute = Duration::from_secs(60);
        let since = |parked_since: Option<Instant>| {
            let mut parking =
                ParkedReporter { parked_since, ..ParkedReporter::new(run_dir.path(), "lab", Some("node1")) };
            parking.report(Why::new(Rule::ConfigurationRefused, "a slip", ""), &Metrics::start(None));
            let text = fs::read_text(&muster_report::file::status_path(run_dir.path())).unwrap().unwrap();
            let status: serde_json::Value = serde_json::from_str(&text).unwrap();
            status["since_seconds"].as_f64().unwrap()
        };
        assert!(since(None) < 1.0);
        let before = clock::now() - minute;
        assert!(since(Some(before)) >= 60.0);
    }
}
