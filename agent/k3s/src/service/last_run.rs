//! Tells a k3s that an operator stopped from one that Muster stopped, or that has not run since the boot.
//!
//! The init system restarts a k3s that exits by itself. So a service was stopped by hand if it ran, is down, and
//! neither Muster stopped it nor the gate refused it. The note about the last run is in the run directory, so it
//! survives a restart of Muster but not a reboot. The note also identifies etcd's log directory, to detect that
//! somebody replaced or removed the data under a running k3s.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::k3s::K3sRole;
use muster_core::types::{Instant, Known, chain};
use muster_sys::edge::fs;
use muster_sys::edge::systemd::UnitState;
use serde::{Deserialize, Serialize};

/// k3s must be down this long before the note says `Stopped`. So after `systemctl stop muster k3s` the note says
/// `Unwatched`, even if k3s went down just before Muster.
const CONFIRM_DELAY: Duration = Duration::from_secs(2);

/// The device and inode of etcd's log directory. etcd holds it open, so no other directory gets the same
/// numbers.
pub type LogIdentity = (u64, u64);

pub fn log_identity(data_dir: &Path) -> Known<LogIdentity> {
    let path = data_dir.join("server/db/etcd/member/wal");
    fs::known_metadata(&path).map(|metadata| (metadata.dev(), metadata.ino()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Running,
    /// Muster was stopped while k3s ran. If k3s is down when Muster returns, that does not count as a stop by hand.
    Unwatched,
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    service: String,
    pid: u32,
    /// The etcd log directory that this process had when it was first seen as a voter.
    log: Option<LogIdentity>,
    state: State,
}

/// One reading of the service of this machine's role.
pub struct Reading<'a> {
    pub role: K3sRole,
    pub unit: &'a Known<UnitState>,
    /// Whether this machine is an etcd voter.
    pub is_voter: bool,
    pub log: Known<LogIdentity>,
}

/// The last run of k3s in this boot.
#[derive(Debug)]
pub struct LastRun {
    path: PathBuf,
    note: Option<Note>,
    /// The note as it is on disk.
    saved: Option<Note>,
    down_since: Option<Instant>,
    data_replaced: bool,
}

impl LastRun {
    pub fn load(run_dir: &Path) -> Self {
        let path = run_dir.join("k3s-run.json");
        let note: Option<Note> =
            fs::known_json(&path).assume_absent("k3s then counts as not having run since the boot");
        Self { path, saved: note.clone(), note, down_since: None, data_replaced: false }
    }

    /// True as soon as k3s is seen down. Only the note waits for `CONFIRM_DELAY`.
    pub fn is_stopped_by_hand(&self) -> bool {
        self.down_since.is_some()
    }

    /// Whether etcd's log directory was replaced or removed while this k3s process ran.
    pub fn is_data_replaced(&self) -> bool {
        self.data_replaced
    }

    /// Updates the note from the service's current state. `reading` is `None` on a machine that has no role.
    pub fn update(&mut self, now: Instant, reading: Option<Reading<'_>>) {
        let Some(Reading { role, unit, is_voter, log }) = reading else { return self.clear() };
        let unit = match unit {
            Known::Yes(unit) if unit.was_refused_by_gate() && unit.is_down() => return self.clear(),
            Known::Yes(unit) => unit,
            Known::Absent => return self.clear(),
            Known::Unknown(_) => return,
        };
        // A note about the other role's service is obsolete.
        self.note.take_if(|note| note.service != role.service());
        if unit.is_up() {
            self.note_running(role, unit.main_pid, is_voter, &log);
        } else if unit.is_down() {
            self.note_down(now);
        }
    }

    fn note_running(&mut self, role: K3sRole, pid: u32, is_voter: bool, log: &Known<LogIdentity>) {
        let noted_log = self.note.as_ref().filter(|note| note.pid == pid).and_then(|note| note.log);
        let current_log = log.yes().copied();
        let can_compare = noted_log.is_some() && !log.is_unknown();
        self.data_replaced = can_compare && noted_log != current_log;

        let log = if is_voter { noted_log.or(current_log) } else { noted_log };
        self.note = Some(Note { service: role.service().to_owned(), pid, log, state: State::Running });
        self.down_since = None;
    }

    fn note_down(&mut self, now: Instant) {
        let Some(note) = &mut self.note else { return self.clear() };
        if note.state == State::Unwatched {
            return self.clear();
        }
        let down_since = *self.down_since.get_or_insert(now);
        if now - down_since >= CONFIRM_DELAY {
            note.state = State::Stopped;
        }
        self.data_replaced = false;
    }

    fn clear(&mut self) {
        (self.note, self.down_since, self.data_replaced) = (None, None, false);
    }

    /// Call before Muster starts or stops k3s.
    pub fn forget(&mut self) {
        self.clear();
        self.save();
    }

    /// Call when Muster shuts down cleanly.
    pub fn stop_watching(&mut self) {
        if let Some(note) = self.note.as_mut().filter(|note| note.state == State::Running) {
            note.state = State::Unwatched;
        }
        self.save();
    }

    pub fn save(&mut self) {
        if self.note == self.saved {
            return;
        }
        let written = match self.note.as_ref().and_then(|note| serde_json::to_vec(note).ok()) {
            Some(text) => fs::write_volatile(&self.path, &text, 0o600),
            None => fs::remove(&self.path),
        };
        match written {
            Ok(()) => self.saved.clone_from(&self.note),
            Err(error) => tracing::debug!(error = %chain(&error), "the note of k3s's run could not be saved"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: LogIdentity = (1, 100);

    fn unit(active: &str, result: &str, main_pid: u32) -> Known<UnitState> {
        Known::Yes(UnitState {
            active: active.into(),
            result: result.into(),
            main_pid,
            ..UnitState::default()
        })
    }

    fn stopped() -> Known<UnitState> {
        unit("inactive", "success", 0)
    }

    fn see(run: &mut LastRun, second: u64, unit: &Known<UnitState>, log: Known<LogIdentity>) {
        run.update(
            Instant::from_secs(second),
            Some(Reading { role: K3sRole::Server, unit, is_voter: true, log }),
        );
        run.save();
    }

    fn running(run_dir: &Path) -> LastRun {
        let mut run = LastRun::load(run_dir);
        see(&mut run, 0, &unit("active", "success", 7), Known::Yes(LOG));
        run
    }

    /// Whether a new process of Muster treats a stopped k3s as stopped by hand.
    fn is_kept_stopped(run_dir: &Path) -> bool {
        let mut run = LastRun::load(run_dir);
        see(&mut run, 60, &stopped(), Known::Absent);
        run.is_stopped_by_hand()
    }

    #[test]
    fn only_a_stop_that_neither_muster_nor_the_gate_caused_is_by_hand() {
        for (after, by_hand) in [
            (stopped(), true),
            (unit("failed", "exit-code", 0), true),
            (unit("activating", "exit-code", 0), false),
            (unit("inactive", "exec-condition", 0), false),
            (Known::Absent, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut run = running(dir.path());
            see(&mut run, 1, &after, Known::Yes(LOG));
            assert_eq!(run.is_stopped_by_hand(), by_hand, "{after:?}");
        }
    }

    #[test]
    fn k3s_that_has_not_run_since_the_boot_is_started() {
        assert!(!is_kept_stopped(tempfile::tempdir().unwrap().path()));
    }

    #[test]
    fn a_crash_after_musters_own_stop_does_not_keep_k3s_stopped() {
        let dir = tempfile::tempdir().unwrap();
        running(dir.path()).forget();
        assert!(!is_kept_stopped(dir.path()));
    }

    #[test]
    fn a_stop_by_hand_outlasts_a_restart_of_muster() {
        let dir = tempfile::tempdir().unwrap();
        let mut run = running(dir.path());
        see(&mut run, 1, &stopped(), Known::Yes(LOG));
        see(&mut run, 3, &stopped(), Known::Yes(LOG));
        run.stop_watching();
        assert!(is_kept_stopped(dir.path()));
    }

    #[test]
    fn k3s_that_was_stopped_together_with_muster_starts_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut run = running(dir.path());
        see(&mut run, 1, &stopped(), Known::Yes(LOG));
        run.stop_watching();
        assert!(!is_kept_stopped(dir.path()));
    }

    #[test]
    fn another_log_under_the_same_process_is_replaced_data() {
        for (pid, log, replaced) in [
            (7, Known::Yes(LOG), false),
            (7, Known::Yes((2, 100)), true),
            (7, Known::Absent, true),
            (7, Known::unknown("the log", "I/O error"), false),
            (8, Known::Yes((2, 100)), false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut run = running(dir.path());
            see(&mut run, 1, &unit("active", "success", pid), log.clone());
            assert_eq!(run.is_data_replaced(), replaced, "{pid} {log:?}");
        }
    }
}
