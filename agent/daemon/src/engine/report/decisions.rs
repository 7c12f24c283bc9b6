//! Writes the decision log, the record of what Muster has decided and why. A full or read-only disk does not stop
//! Muster: the fault is logged once and shown in the status. When the log is writable again, a line in it reports
//! the gap.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::control_loop::Report;
use muster_core::decide::Act;
use muster_core::decide::heal::{JudgedServer, Verdict};
use muster_core::status::{Status, StatusDecisions, StatusEvent};
use muster_core::types::{Instant, Rule, Why, chain};
use muster_report::decisions::chain::Entry;
use muster_report::decisions::derive::DecisionFilter;
use muster_report::decisions::{Decision, DecisionError, DecisionLog, Kind, files};
use muster_report::file::status_path;
use muster_report::history::{EVENTS_IN_STATUS, History, event_of};
use muster_sys::edge::{clock, fs};

const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The decision log, and the state that keeps a decision from being written twice.
#[derive(Default)]
pub(crate) struct Decisions {
    directory: PathBuf,
    log: Option<DecisionLog>,
    filter: DecisionFilter,
    /// Why the last write failed, until a write succeeds.
    write_error: Option<String>,
    retry_at: Instant,
    /// The number of decisions that were lost since the last successful write.
    unwritten_in_gap: u64,
    /// The number of decisions that were lost since this process started.
    lost: u64,
    by_kind: BTreeMap<String, u64>,
    /// The last verdict on each server's health, by name.
    verdicts: BTreeMap<String, Verdict>,
    history: History,
    /// The last events of the cluster, the newest last. `None` until they are read from the log.
    events: Option<Vec<StatusEvent>>,
}

impl Decisions {
    /// The log is opened at the first decision, and again at each later decision until that succeeds.
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self { directory: state_dir.to_owned(), ..Self::default() }
    }

    /// Continues the history of events from the previous process, if it has left a readable status.
    pub(crate) fn resume_history(&mut self, run_dir: &Path) {
        if let Ok(Some(text)) = fs::read_text(&status_path(run_dir))
            && let Ok(last) = serde_json::from_str(&text)
        {
            self.history = History::resume(&last, clock::wall_seconds());
        }
    }

    /// Writes a decision, and syncs it where its kind requires that. Returns false if it may not be on the disk.
    pub(crate) fn record(&mut self, decision: &Decision) -> bool {
        *self.by_kind.entry(decision.kind.word().to_owned()).or_default() += 1;
        match self.try_append(decision) {
            Ok(()) => {
                if self.write_error.take().is_some() {
                    tracing::info!("the decision log is written again");
                }
                true
            }
            Err(error) => {
                self.unwritten_in_gap += 1;
                self.lost += 1;
                if self.write_error.is_none() {
                    tracing::warn!(error = %chain(&error), "a decision was not written to the decision log; \
                                                            Muster continues");
                }
                self.write_error = Some(chain(&error));
                false
            }
        }
    }

    fn try_append(&mut self, decision: &Decision) -> Result<(), DecisionError> {
        self.open_and_log_gap()?.append(decision, decision.kind.is_synced())
    }

    /// Tries a failing log again, because a quiet machine may decide nothing for weeks.
    fn retry(&mut self, now: Instant) {
        if self.write_error.is_some() && now >= self.retry_at {
            self.retry_at = now + RETRY_DELAY;
            if self.open_and_log_gap().is_ok() {
                self.write_error = None;
            }
        }
    }

    fn open_and_log_gap(&mut self) -> Result<&mut DecisionLog, DecisionError> {
        let log = match &mut self.log {
            Some(log) => log,
            unopened => unopened.insert(DecisionLog::open(&self.directory)?),
        };
        if self.unwritten_in_gap > 0 {
            let detail = format!("{} decisions may not have been written", self.unwritten_in_gap);
            let mut gap = Decision::new(Kind::Verdict, "decision log", "log-gap", detail);
            gap.evidence.extend(self.write_error.clone());
            log.append(&gap, /* sync */ false)?;
            self.unwritten_in_gap = 0;
        }
        Ok(log)
    }

    /// Logs an irreversible step before it is performed.
    pub(crate) fn log_before_act(&mut self, act: &Act) {
        if let Some(decision) = self.filter.before_act(act) {
            self.record(&decision);
        }
    }

    pub(crate) fn log_tick(&mut self, now: Instant, node: &str, report: &Report) {
        self.retry(now);
        for decision in self.filter.after_tick(now, node, report) {
            self.record(&decision);
        }
    }

    /// Logs every change of a verdict, except a first verdict of "healthy".
    pub(crate) fn note_verdicts(&mut self, judged: &[JudgedServer]) {
        let last_verdicts = std::mem::take(&mut self.verdicts);
        for server in judged {
            let before = last_verdicts.get(&server.name).copied();
            if server.verdict != before.unwrap_or(Verdict::Healthy) {
                // A member that has not started yet has no name.
                let name = if server.name.is_empty() { "a new member of etcd" } else { &server.name };
                let was = before.map(|verdict| format!(" (before: {verdict})")).unwrap_or_default();
                let detail = format!("{name} counts as {}{was}", server.verdict);
                let mut decision = Decision::new(Kind::Verdict, &server.name, "verdict", detail);
                decision.evidence = server.evidence.lines();
                self.record(&decision);
            }
            self.verdicts.insert(server.name.clone(), server.verdict);
        }
    }

    /// Logs what has happened to the cluster since the last status, and puts the latest events into `status`.
    pub(crate) fn note_events(&mut self, now: Instant, status: &mut Status) {
        let mut events = self.events.take().unwrap_or_else(|| {
            let logged = self.log.as_ref().and_then(|log| log.last_events(EVENTS_IN_STATUS).ok());
            logged.iter().flatten().rev().map(event_of).collect()
        });
        for decision in self.history.observe(now, status) {
            self.record(&decision);
            events.push(StatusEvent { unix: status.written_unix, text: decision.detail });
        }
        events.drain(..events.len().saturating_sub(EVENTS_IN_STATUS));
        status.history.clone_from(&events);
        self.events = Some(events);
    }

    pub(crate) fn status(&self) -> StatusDecisions {
        let head = self.log.as_ref().map(DecisionLog::head);
        // The log is a hash chain, and its head is the number and the hash of the newest entry.
        StatusDecisions {
            last: head.map_or(0, |head| head.n),
            head: head.map_or_else(String::new, |head| head.hash.clone()),
            by_kind: self.by_kind.clone(),
            lost: self.lost,
        }
    }

    /// The last decisions; none while the log cannot be read.
    pub(crate) fn recent(&self) -> Vec<Entry> {
        self.log.as_ref().and_then(|log| log.recent().ok()).unwrap_or_default()
    }

    pub(crate) fn find_fault(&self) -> Option<Why> {
        let (cause, path) = (self.write_error.as_ref()?, self.directory.join(files::NEWER));
        Some(Why::new(
            Rule::DecisionLogUnwritable,
            format!("{} decisions may not have been written: {cause}", self.lost),
            format!("make {} writable; tried again every minute", path.display()),
        ))
    }
}

#[cfg(test)]
mod tests {
    use muster_core::decide::heal::Evidence;
    use muster_core::types::Known;

    use super::*;

    #[test]
    fn a_full_disk_is_said_once_counted_and_leaves_a_gap_line() {
        let state = tempfile::tempdir().unwrap();
        let path = state.path().join(files::NEWER);
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let mut decisions = Decisions::new(state.path());
        let line = |rule: &str| Decision::new(Kind::Remedy, "node1", rule, "x");
        assert!(!decisions.record(&line("one")));
        let message = decisions.find_fault().expect("a reason").detail;
        assert!(message.contains("No space left"), "{message}");
        assert!(!decisions.record(&line("two")));
        let why = decisions.find_fault().expect("a reason");
        assert_eq!(why.rule, "decision-log-unwritable");
        assert!(why.detail.starts_with("2 decisions may not have been written: "), "{}", why.detail);

        fs::remove(&path).unwrap();
        decisions.log = None;
        assert!(decisions.record(&line("three")) && decisions.find_fault().is_none());
        let text = fs::read_text(&path).unwrap().unwrap();
        let rules: Vec<_> = ["log-gap", "three"].iter().map(|rule| text.contains(rule)).collect();
        assert_eq!((rules, text.lines().count()), (vec![true, true], 2), "{text}");
        let status = decisions.status();
        assert_eq!((status.last, status.lost, status.by_kind["remedy"]), (2, 2, 3));
    }

    #[test]
    fn the_events_outlast_a_restart() {
        let (state, mut status) = (tempfile::tempdir().unwrap(), muster_core::status::testing::cluster());
        let mut decisions = Decisions::new(state.path());
        decisions.note_events(Instant::ZERO, &mut status);
        (status.peers[1].live, status.peers[1].silent_seconds) = (false, Some(60));
        decisions.note_events(Instant::ZERO, &mut status);

        let mut restarted = Decisions::new(state.path());
        restarted.record(&Decision::new(Kind::Phase, "node1", "agent-started", ""));
        restarted.note_events(Instant::ZERO, &mut status);
        assert_eq!(
            status.history.iter().map(|event| &*event.text).collect::<Vec<_>>(),
            ["node3 stopped answering"]
        );
    }

    #[test]
    fn the_warning_ends_without_another_decision() {
        let state = tempfile::tempdir().unwrap();
        let path = state.path().join(files::NEWER);
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let mut decisions = Decisions::new(state.path());
        decisions.record(&Decision::new(Kind::Remedy, "node1", "one", "x"));
        decisions.retry(Instant::ZERO);
        assert!(decisions.find_fault().is_some());
        fs::remove(&path).unwrap();
        decisions.log = None;
        decisions.retry(Instant::ZERO + RETRY_DELAY);
        assert!(decisions.find_fault().is_none());
        assert!(fs::read_text(&path).unwrap().unwrap().contains("log-gap"));
    }

    #[test]
    fn a_directory_that_cannot_be_written_stops_nothing() {
        let state = tempfile::tempdir().unwrap();
        let place = state.path().join("file");
        fs::append_synced(&place, b"x", 0o600).unwrap();
        let mut decisions = Decisions::new(&place.join("below"));
        assert!(!decisions.record(&Decision::new(Kind::Phase, "n", "serving", "x")));
        assert_eq!(
            decisions.status(),
            StatusDecisions { lost: 1, by_kind: [("phase".to_owned(), 1)].into(), ..Default::default() }
        );
    }

    #[test]
    fn a_verdict_is_logged_when_it_changes_and_a_first_healthy_one_is_not() {
        let state = tempfile::tempdir().unwrap();
        let mut decisions = Decisions::new(state.path());
        let evidence = Evidence {
            is_live_in_gossip: None,
            report: None,
            reach: None,
            node: Known::Absent,
            etcd: None,
            termination_source: None,
            replaced: None,
        };
        for verdict in [Verdict::Healthy, Verdict::Dead, Verdict::Dead, Verdict::Healthy] {
            let server =
                JudgedServer { name: "node2".into(), address: None, verdict, evidence: evidence.clone() };
            decisions.note_verdicts(&[server]);
        }
        assert_eq!(
            Vec::from_iter(decisions.recent().into_iter().map(|entry| entry.decision.detail)),
            ["node2 counts as dead (before: healthy)", "node2 counts as healthy (before: dead)"]
        );
    }

    #[test]
    fn a_log_that_fails_is_tried_only_once_a_minute() {
        let state = tempfile::tempdir().unwrap();
        let path = state.path().join(files::NEWER);
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let mut decisions = Decisions::new(state.path());
        decisions.record(&Decision::new(Kind::Remedy, "node1", "one", "x"));
        decisions.retry(Instant::from_secs(100));

        fs::remove(&path).unwrap();
        decisions.log = None;
        for (second, has_fault) in [(159, true), (160, false)] {
            decisions.retry(Instant::from_secs(second));
            assert_eq!(decisions.find_fault().is_some(), has_fault);
        }
    }
}
