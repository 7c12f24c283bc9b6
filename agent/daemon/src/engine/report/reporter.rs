//! Reports each tick of the control loop in the status file, in systemd's status line and in the log, and passes
//! the status on to the metrics, Events, consoles and the monitor.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_client::access::offer::Offer;
use muster_config::ConfigWatcher;
use muster_config::compare::PublishedSettings;
use muster_core::control_loop::{Outcome, Report};
use muster_core::decide::{Observed, Waits, issue_receipts};
use muster_core::gossip::Role;
use muster_core::ledger::{Data, Record};
use muster_core::order::Receipt;
use muster_core::status::health::Subject;
use muster_core::status::{self, Discarded, Lasting, Status, Timeline};
use muster_core::types::{Instant, Phase, Rule, Why, lock};
use muster_report::discarded::{self, DiscardedDir};
use muster_report::file::{status_path, write_status};
use muster_sys::edge::{clock, fs};

use super::UNIT;
use super::console::Console;
use super::decisions::Decisions;
use super::events::EventWriter;
use super::metrics::Metrics;
use super::monitor::Monitor;
use super::publisher::Publisher;
use super::status_endpoint::StatusEndpoint;
use crate::engine::RealWorld;

/// The status is written again at least this often, so that its age tells whether Muster runs.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

struct WrittenStatus {
    at: Instant,
    phase: Phase,
    reasons: Vec<Why>,
    /// See [`hash_urgent_parts`].
    hash: u64,
}

/// Writes the status file, and owns everything else that reports the status.
#[derive(Default)]
pub(crate) struct Reporter {
    path: PathBuf,
    last_written: Option<WrittenStatus>,
    has_told_systemd_ready: bool,
    /// Set if Muster's systemd unit is from another version. Never cleared, as this process keeps the unit's sandbox.
    unit_warning: Option<Why>,
    config_watcher: Option<ConfigWatcher>,
    discarded_size: DiscardedSize,
    metrics: Metrics,
    timeline: Timeline,
    events: EventWriter,
    publisher: Publisher,
    /// What this server offers to commands that authenticate with `--token-file`.
    offer: Option<Offer>,
    status_endpoint: Option<Arc<StatusEndpoint>>,
    console: Option<Console>,
    monitor: Monitor,
    pub(crate) decisions: Decisions,
    /// The warnings about this machine that were found while reading in this tick.
    pub(crate) warnings: Vec<Why>,
    /// How long each note and warning has lasted, so that overdue ones are escalated.
    waits: Waits,
    pub(crate) lasting: Lasting,
    pub(crate) receipts: Vec<Receipt>,
}

impl Reporter {
    pub(crate) fn new(
        run_dir: &Path,
        started: Instant,
        status_endpoint: Arc<StatusEndpoint>,
        decisions: Decisions,
    ) -> Self {
        let packaged = fs::known_there(Path::new(PACKAGED_UNIT)).assume_absent("it only selects the advice");
        let (unit_path, _) = UNIT;
        let installed = fs::known_text(Path::new(unit_path)).assume_absent("at worst, a warning is missed");
        let unit_warning = unit_warning(installed.as_deref(), packaged.is_some());
        if let Some(why) = &unit_warning {
            tracing::warn!(rule = %why.rule, "{}: {}", why.detail, why.next);
        }
        Self {
            path: status_path(run_dir),
            decisions,
            unit_warning,
            timeline: Timeline::new(started),
            status_endpoint: Some(status_endpoint),
            console: Console::of_service(run_dir),
            ..Self::default()
        }
    }

    /// Whether Muster must restart for changed configuration files. That applies only while the machine is in no
    /// cluster.
    pub(crate) fn needs_restart(&self, record: &Record) -> bool {
        let parked = self.last_written.as_ref().is_some_and(|last| last.phase == Phase::Parked);
        record.is_new() && self.config_watcher.as_ref().is_some_and(|watch| watch.is_outdated(parked))
    }

    /// Logs the tick, writes the status if it has changed or is old, and notifies systemd.
    fn show(&mut self, now: Instant, status: Status, report: &Report, is_new_phase: bool) {
        self.log_news(report, is_new_phase);
        if let Some(console) = &mut self.console {
            console.show(now, &status);
        }

        let plan = &report.plan;
        let hash = hash_urgent_parts(&status);
        let is_write_due = self.last_written.as_ref().is_none_or(|last| {
            let has_changed = last.hash != hash || last.reasons != plan.why;
            has_changed || now - last.at >= STATUS_INTERVAL
        });
        let status_line = match plan.why.first() {
            Some(why) => format!("{}: {}", plan.phase, why.detail),
            None => plan.phase.to_string(),
        };
        let mut notifications = vec![sd_notify::NotifyState::Watchdog];
        if is_write_due {
            write_status(&self.path, &status);
            self.metrics.show(status, || self.decisions.recent());
            self.last_written =
                Some(WrittenStatus { at: now, phase: plan.phase, reasons: plan.why.clone(), hash });
            notifications.push(sd_notify::NotifyState::Status(&status_line));
        }
        if !self.has_told_systemd_ready {
            self.has_told_systemd_ready = true;
            notifications.push(sd_notify::NotifyState::Ready);
        }
        // This fails without systemd, which is harmless.
        let _ = sd_notify::notify(&notifications);
    }

    /// Logs a new phase or reason, and the outcomes of the tick's steps.
    fn log_news(&self, report: &Report, is_new_phase: bool) {
        let plan = &report.plan;
        let reason_key = |why: &[Why]| {
            pick_logged_reason(why).map(|why| (why.rule.clone(), without_durations(&why.detail)))
        };
        let has_reason_changed =
            self.last_written.as_ref().is_none_or(|last| reason_key(&last.reasons) != reason_key(&plan.why));
        if (is_new_phase || has_reason_changed)
            && let Some(why) = pick_logged_reason(&plan.why)
        {
            tracing::info!(phase = %plan.phase, rule = %why.rule, "{}", why.detail);
        }
        // A failure is logged only with a new reason, or it would be repeated on every tick.
        for (act, outcome) in &report.outcomes {
            match outcome {
                Outcome::Failed(cause) | Outcome::Refused(cause) if has_reason_changed => {
                    tracing::warn!(step = ?act, %cause, "step not done");
                }
                Outcome::Done => tracing::debug!(step = ?act, "step done"),
                Outcome::AlreadySo | Outcome::Begun | Outcome::Failed(_) | Outcome::Refused(_) => {}
            }
        }
    }
}

/// The unit that comes with a package or an image. A unit in /etc overrides it.
const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/muster.service";

/// Warns of a unit from another version. Its sandbox may block system calls that this version needs.
fn unit_warning(installed: Option<&str>, has_packaged_unit: bool) -> Option<Why> {
    let installed = installed?;
    let (path, expected) = UNIT;
    if list_non_comment_lines(installed) == list_non_comment_lines(expected) {
        return None;
    }
    let detail = format!("{path} is not the unit of version {}", env!("CARGO_PKG_VERSION"));
    let next = if has_packaged_unit {
        "it hides the one that came with Muster: delete it, then systemctl daemon-reload and \
         systemctl restart muster; k3s keeps running"
    } else {
        "run muster up: it installs the unit; k3s keeps running"
    };
    Some(Why::new(Rule::UnitOfAnotherVersion, detail, next))
}

fn list_non_comment_lines(unit: &str) -> Vec<&str> {
    unit.lines().filter(|line| !line.starts_with('#')).collect()
}

const MEASURE_INTERVAL: Duration = Duration::from_secs(1_800);

/// The size of the discarded data (k3s's old data, moved aside). It is measured in the background, as that is slow.
#[derive(Default)]
struct DiscardedSize {
    measurement: Arc<Mutex<Discarded>>,
    /// When the last measurement began, and for which discard count (from the ledger) and directories.
    last: Option<(Instant, u64, Vec<DiscardedDir>)>,
}

impl DiscardedSize {
    /// The last measurement of the directories that are there now. Measures again if it is old, or they have changed.
    fn refresh(&mut self, now: Instant, data: &Path, discard_count: u64) -> Discarded {
        let Ok(dirs) = discarded::find(data) else { return Discarded::default() };
        let is_due = match &self.last {
            Some((began_at, last_count, last_dirs)) if *last_count == discard_count && *last_dirs == dirs => {
                now - *began_at >= MEASURE_INTERVAL
            }
            _ => {
                // A new cell, so that a running measurement of other directories cannot overwrite it.
                let unmeasured = Discarded { count: dirs.len(), ..Discarded::default() };
                self.measurement = Arc::new(Mutex::new(unmeasured));
                true
            }
        };
        if is_due {
            self.last = Some((now, discard_count, dirs));
            let (measurement, data) = (Arc::clone(&self.measurement), data.to_owned());
            tokio::task::spawn_blocking(move || match discarded::sum(&data) {
                Ok(sum) => *lock(&measurement) = sum,
                Err(unread) => tracing::warn!(%unread, "what was moved aside cannot be counted"),
            });
        }
        *lock(&self.measurement)
    }
}

fn discarded_warning(size: &Discarded) -> Option<Why> {
    if !size.is_large() {
        return None;
    }
    let amount = discarded::describe_totals(size.count, size.bytes);
    Some(Why::new(
        Rule::DiscardedData,
        format!("{amount} of data that was moved aside, more than is in use"),
        "look with muster discarded; muster discarded --remove --yes deletes all but the newest",
    ))
}

impl RealWorld {
    /// Starts reporting changes to the settings that Muster started with.
    pub fn watch_config(&mut self, settings: ConfigWatcher) {
        self.reporter.config_watcher = Some(settings);
    }

    pub fn attach_metrics(&mut self, metrics: Metrics) {
        self.reporter.metrics = metrics;
    }

    pub fn show(&mut self, seen: &Observed, report: &Report) {
        let now = clock::now();
        let is_new_phase = self.reporter.timeline.record_phase(now, report.plan.phase);
        self.reporter.decisions.log_tick(now, &self.node.name, report);
        self.reporter.receipts = issue_receipts(seen, &self.settings, report, &self.reporter.warnings);
        let record = lock(&self.ledger).record().clone();
        let mut status = self.assemble_status(now, seen, report, &record);
        self.reporter.decisions.note_events(now, &mut status);
        let kube_client = matches!(record.data, Data::Member { .. }).then(|| self.kube_client());
        self.reporter.events.update(now, report, &status, kube_client);
        self.serve_workstations(now, &status, &record);
        self.reporter.monitor.update(now, &status, &self.settings, &self.wake);
        self.reporter.show(now, status, report, is_new_phase);
    }

    /// Updates the data that the commands with `--token-file` or `--kubeconfig` read from a workstation.
    fn serve_workstations(&mut self, now: Instant, status: &Status, record: &Record) {
        let is_server =
            matches!(record.data, Data::Member { role: Role::Server, .. }) && !status.only_watches();
        let settings = &self.settings;

        let token = self.drivers.supplies.token.clone();
        if let (Some(endpoint), Some(token)) = (&self.reporter.status_endpoint, &token) {
            endpoint.use_token(token.clone());
        }

        let offered_token = if is_server { token } else { None };
        let new_offer = || Offer::new(&settings.cluster, &settings.k3s.data_dir, &settings.run_dir);
        let offer = self.reporter.offer.get_or_insert_with(new_offer);
        offer.note_store_failure(status::headline::find_store_failure(status).map(|why| &*why.detail));
        offer.note_bound_admins(self.drivers.supplies.admin_group.as_deref());
        offer.update(now, offered_token);

        if is_server {
            let kube_client = self.kube_client();
            let published = || self.drivers.supplies.settings.as_deref().map(PublishedSettings::of);
            self.reporter.publisher.update(
                now,
                status,
                hash_urgent_parts(status),
                &settings.state_dir,
                kube_client,
                published,
            );
        }
    }

    /// Adds the notes and figures from outside the core to a tick's status, and refreshes them where that is due.
    fn assemble_status(&mut self, now: Instant, seen: &Observed, report: &Report, record: &Record) -> Status {
        let reporter = &mut self.reporter;
        let discarded = reporter.discarded_size.refresh(now, &self.settings.k3s.data_dir, record.discarded);
        let reporter_notes = [
            reporter.decisions.find_fault(),
            reporter.metrics.find_fault(),
            reporter.unit_warning.clone(),
            discarded_warning(&discarded),
            reporter.monitor.fault.clone(),
            crate::engine::tasks::last_panic(now),
        ];
        let config_notes =
            reporter.config_watcher.as_mut().map_or_else(Vec::new, |watch| watch.poll_warnings(now));
        let (timeline, k3s) = (&self.reporter.timeline, self.k3s.version());
        let mut status = Status {
            commit: crate::commit::get().map(str::to_owned),
            written_unix: clock::wall_seconds(),
            vitals: self.vitals(now),
            receipts: self.reporter.receipts.clone(),
            decisions: self.reporter.decisions.status(),
            discarded,
            ..status::status(seen, &report.plan, record, timeline, &self.settings, k3s)
        };
        // The core's notes are taken out, so that they follow the reporter's and the drivers'.
        let core_notes = std::mem::take(&mut status.notes);
        status.notes.extend(reporter_notes.into_iter().flatten());
        let (drivers, context) = self.split_off_drivers();
        drivers.show(seen, &context, &mut status);
        status.notes.extend(core_notes);
        status.notes.extend(config_notes);
        status.notes.extend(self.k3s.warn_of_foreign_services());

        status.vitals.repairs = Some(seen.k3s.damage.times_repaired).filter(|times| *times > 0);
        status.host.splice(0..0, self.reporter.warnings.iter().cloned());
        status::note_overdue_warnings(&mut status, &mut self.reporter.waits, seen, &self.settings);

        status.checks.insert(Subject::Disk, self.k3s.check_disk(now));
        status.checks.extend(self.health.check_nodes(now).map(|check| (Subject::Nodes, check)));
        self.reporter.lasting.update(now, &mut status, &self.peers.gossip.list_refused());
        status
    }
}

/// Hashes values that do not implement `Hash` by their `Debug` text.
#[derive(Default)]
struct TextHasher(DefaultHasher);

impl std::fmt::Write for TextHasher {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}

/// Hashes the parts of the status whose change is shown at once: everything but times and counters.
fn hash_urgent_parts(status: &Status) -> u64 {
    let mut digest = TextHasher::default();
    for peer in &status.peers {
        let state = (&peer.id, peer.role, peer.phase, peer.voter, peer.ready, peer.live, &peer.why);
        let _ = write!(digest, "{state:?}");
        peer.receipts.hash(&mut digest.0);
        peer.finding.hash(&mut digest.0);
    }
    status.receipts.hash(&mut digest.0);
    status.removed.hash(&mut digest.0);
    let _ = write!(digest, "{:?}", status.queue);
    if let Some(pause) = &status.pause {
        let _ = write!(digest, "{:?}", (pause.number, pause.in_force, &pause.unaware));
    }
    let k3s_state = (&status.k3s.unit, status.k3s.voter, status.k3s.ready, status.k3s.api);
    let cluster_id = status.certificate.as_ref().map(|certificate| certificate.cluster_id.to_string());
    let address_holder = status.floating_address.as_ref().map(|floating| &floating.holder);
    let services = (&status.backup, address_holder, &status.vitals.datastore);
    let _ = write!(digest, "{:?} {:?} ", status.phase, status.node.role);
    let _ = write!(digest, "{k3s_state:?} {cluster_id:?} {services:?}");
    digest.0.finish()
}

/// Strips durations, so that a reason does not count as new just because it has lasted longer.
fn without_durations(detail: &str) -> String {
    let words: Vec<&str> = detail.split(' ').collect();
    let is_time = |at: usize| {
        let unit = words.get(at + 1).map(|unit| unit.trim_end_matches([';', ',', '.', ':', ')']));
        unit == Some("s") && words[at].bytes().all(|byte| byte.is_ascii_digit())
    };
    let left = words.iter().enumerate().filter(|(at, _)| !is_time(*at));
    left.map(|(_, word)| *word).collect::<Vec<_>>().join(" ")
}

/// The reason to log: normally the first. If that is only "serving" while the server tries to leave, the obstacle to
/// leaving is logged instead, because the log may be all that remains of a terminated machine.
fn pick_logged_reason(reasons: &[Why]) -> Option<&Why> {
    let first = reasons.first()?;
    if first.rule != Rule::Serving {
        return Some(first);
    }

    let departure = reasons.iter().find(|why| why.has_any_rule(&[Rule::LeavingWaits, Rule::LeaveRefused]));
    Some(departure.unwrap_or(first))
}

#[cfg(test)]
mod tests {
    use muster_core::decide::decide;
    use muster_core::status::testing::cluster;

    use super::*;
    use crate::engine::testing::{put_file, with_engine};

    #[test]
    fn a_server_that_waits_to_leave_logs_that() {
        let reasons = [Rule::Serving, Rule::PodTest, Rule::LeavingWaits].map(|rule| Why::new(rule, "", ""));

        assert_eq!(pick_logged_reason(&reasons).unwrap().rule, Rule::LeavingWaits);
        assert_eq!(pick_logged_reason(&reasons[..2]).unwrap().rule, Rule::Serving);
    }

    #[test]
    fn what_only_lasts_longer_is_no_other_reason() {
        let silent = |seconds: u32| format!("1 of 3 lives; missing: node2, silent for {seconds} s; node3");
        assert_eq!(without_durations(&silent(5)), without_durations(&silent(60)));
        assert_ne!(without_durations("1 of 3 machines"), without_durations("2 of 3 machines"));
    }

    #[tokio::test]
    async fn the_warning_about_discarded_data_ends_with_the_data() {
        let root = tempfile::tempdir().unwrap();
        let (data, aside) = (root.path().join("k3s"), root.path().join("k3s-discarded-1"));
        fs::create_directory(&aside, 0o700).unwrap();
        let mut size = DiscardedSize {
            measurement: Arc::new(Mutex::new(Discarded { count: 1, bytes: 2 << 30, in_use: 0 })),
            last: Some((Instant::ZERO, 1, discarded::find(&data).unwrap())),
        };
        let mut warns = || discarded_warning(&size.refresh(Instant::from_secs(1), &data, 1)).is_some();
        assert!(warns());
        fs::remove_tree(&aside).unwrap();
        assert!(!warns());
    }

    #[test]
    fn a_unit_that_is_not_this_versions_is_named() {
        assert_eq!(unit_warning(None, true), None, "an image or a package has its own elsewhere");
        assert_eq!(unit_warning(Some(UNIT.1), false), None);
        let next = |packaged| {
            let why = unit_warning(Some("[Unit]\n"), packaged).unwrap();
            assert_eq!(why.rule, "unit-of-another-version");
            why.next.into_owned()
        };
        assert!(next(false).starts_with("run muster up"), "it writes the unit");
        assert!(next(true).contains("delete it"), "muster up writes none beside a package's");
    }

    #[test]
    fn a_change_of_state_is_urgent_and_the_passing_of_time_is_not() {
        type Change = fn(&mut Status);
        let changes: [(Change, bool); 5] = [
            (|status| status.since_seconds += 5.0, false),
            (|status| status.written_unix += 5, false),
            (|status| status.peers[1].live = false, true),
            (|status| status.k3s.ready = Some(false), true),
            (|status| status.phase = Phase::Degraded, true),
        ];
        for (change, is_urgent) in changes {
            let mut status = cluster();
            change(&mut status);
            assert_eq!(hash_urgent_parts(&status) != hash_urgent_parts(&cluster()), is_urgent);
        }
    }

    #[test]
    fn the_status_is_written_after_a_change_and_else_every_five_seconds() {
        with_engine(async |real, seen| {
            let mut report = Report { plan: decide(seen, &real.settings), outcomes: Vec::new() };
            for (second, is_ready, reason, is_written) in [
                (0, true, "one", true),
                (4, true, "one", false),
                (5, true, "one", true),
                (6, false, "one", true),
                (7, false, "two", true),
            ] {
                let mut status = cluster();
                status.k3s.ready = Some(is_ready);
                report.plan.why = vec![Why::new(Rule::Serving, reason, "")];
                fs::remove(&real.reporter.path).unwrap();
                real.reporter.show(seen.now + Duration::from_secs(second), status, &report, false);
                assert_eq!(real.reporter.path.exists(), is_written, "at {second} s");
            }
        });
    }

    #[test]
    fn the_status_has_the_warnings_the_repairs_and_the_data_that_was_moved_aside() {
        with_engine(async |real, seen| {
            let report = Report { plan: decide(seen, &real.settings), outcomes: Vec::new() };
            let warning = Why::new(Rule::HostPreparationFailed, "a cause", "");
            real.reporter.warnings = vec![warning.clone()];
            real.reporter.monitor.fault = Some(Why::new(Rule::MonitorNotReached, "", ""));
            put_file(real.settings.k3s.data_dir.with_file_name("k3s-discarded-1/file"), "");

            for (times_repaired, shown) in [(0, None), (1, Some(1))] {
                let mut seen = seen.clone();
                seen.k3s.damage.times_repaired = times_repaired;
                let status = real.assemble_status(seen.now, &seen, &report, &seen.record);
                assert_eq!((status.vitals.repairs, status.discarded.count), (shown, 1));
                assert_eq!((status.written_unix, &status.host[0]), (clock::wall_seconds(), &warning));
                assert!(status.notes.iter().any(|why| why.rule == Rule::MonitorNotReached));
            }
        });
    }

    #[test]
    fn discarded_data_is_measured_again_after_half_an_hour_or_another_discard() {
        with_engine(async |real, seen| {
            let data = &real.settings.k3s.data_dir;
            let mut size = DiscardedSize::default();
            let mut last_bytes = 0;
            for (second, discards, is_measured) in
                [(0, 1, true), (1_799, 1, false), (1_800, 1, true), (1_801, 2, true)]
            {
                put_file(data.with_file_name(format!("k3s-discarded-1/{second}")), [1; 8_192]);
                let now = seen.now + Duration::from_secs(second);
                size.refresh(now, data, discards);
                tokio::time::sleep(Duration::from_secs(1)).await;
                let bytes = size.refresh(now, data, discards).bytes;
                assert_eq!(bytes > last_bytes, is_measured, "at {second} s");
                last_bytes = bytes;
            }
        });
    }
}
