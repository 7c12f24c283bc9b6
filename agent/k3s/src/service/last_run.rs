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
pub type WalInode = (u64, u64);

pub fn read_wal_inode(data_dir: &Path) -> Known<WalInode> {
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
    #[serde(rename = "log")]
    wal_inode: Option<WalInode>,
    state: State,
}

/// One reading of the service of this machine's role.
pub struct Reading<'a> {
    pub role: K3sRole,
    pub unit: &'a Known<UnitState>,
    /// Whether this machine is an etcd voter.
    pub is_voter: bool,
    pub wal_inode: Known<WalInode>,
}

/// What is known of k3s's last run.
#[derive(Debug, Default)]
enum Run {
    /// k3s has not run since the boot, or it was Muster or the gate that stopped it.
    #[default]
    None,
    /// The note passes from one process of Muster to the next, which has not yet seen k3s up or down.
    Inherited(Note),
    Up(Note),
    /// etcd's log directory was replaced or removed under the running process.
    UpOnReplacedData(Note),
    StoppedByHand {
        note: Note,
        since: Instant,
    },
}

impl Run {
    fn note(&self) -> Option<&Note> {
        match self {
            Self::None => None,
            Self::Inherited(note)
            | Self::Up(note)
            | Self::UpOnReplacedData(note)
            | Self::StoppedByHand { note, .. } => Some(note),
        }
    }

    fn next(self, now: Instant, reading: &Reading<'_>) -> Self {
        let unit = match reading.unit {
            Known::Yes(unit) if unit.was_refused_by_gate() && unit.is_down() => return Self::None,
            Known::Yes(unit) => unit,
            Known::Absent => return Self::None,
            Known::Unknown(_) => return self,
        };
        let is_of_this_role = self.note().is_some_and(|note| note.service == reading.role.service());
        let run = if is_of_this_role { self } else { Self::None };

        if unit.is_up() {
            run.seen_up(unit.main_pid, reading)
        } else if unit.is_down() {
            run.seen_down(now)
        } else {
            run
        }
    }

    fn seen_up(&self, pid: u32, reading: &Reading<'_>) -> Self {
        let noted = self.note().filter(|note| note.pid == pid).and_then(|note| note.wal_inode);
        let current = reading.wal_inode.yes().copied();
        let note = Note {
            service: reading.role.service().to_owned(),
            pid,
            wal_inode: if reading.is_voter { noted.or(current) } else { noted },
            state: State::Running,
        };

        let can_compare = noted.is_some() && !reading.wal_inode.is_unknown();
        if can_compare && noted != current { Self::UpOnReplacedData(note) } else { Self::Up(note) }
    }

    fn seen_down(self, now: Instant) -> Self {
        let (mut note, since) = match self {
            Self::None => return Self::None,
            Self::StoppedByHand { note, since } => (note, since),
            Self::Inherited(note) | Self::Up(note) | Self::UpOnReplacedData(note) => (note, now),
        };
        if note.state == State::Unwatched {
            return Self::None;
        }
        if now - since >= CONFIRM_DELAY {
            note.state = State::Stopped;
        }
        Self::StoppedByHand { note, since }
    }
}

/// The last run of k3s in this boot, and its note on disk.
#[derive(Debug)]
pub struct LastRun {
    run: Run,
    path: PathBuf,
    saved: Option<Note>,
}

impl LastRun {
    pub fn load(run_dir: &Path) -> Self {
        let path = run_dir.join("k3s-run.json");
        let saved: Option<Note> =
            fs::known_json(&path).assume_absent("k3s then counts as not having run since the boot");
        Self { run: saved.clone().map_or(Run::None, Run::Inherited), path, saved }
    }

    /// True as soon as k3s is seen down. Only the note waits for `CONFIRM_DELAY`.
    pub fn is_stopped_by_hand(&self) -> bool {
        matches!(self.run, Run::StoppedByHand { .. })
    }

    /// Whether etcd's log directory was replaced or removed while this k3s process ran.
    pub fn is_data_replaced(&self) -> bool {
        matches!(self.run, Run::UpOnReplacedData(_))
    }

    /// `reading` is `None` on a machine that has no role.
    pub fn update(&mut self, now: Instant, reading: Option<Reading<'_>>) {
        self.run = match reading {
            Some(reading) => std::mem::take(&mut self.run).next(now, &reading),
            None => Run::None,
        };
    }

    /// Call before Muster starts or stops k3s.
    pub fn forget(&mut self) {
        self.run = Run::None;
        self.save();
    }

    /// Call when Muster shuts down cleanly.
    pub fn stop_watching(&mut self) {
        if let Some(note) = self.run.note().filter(|note| note.state == State::Running) {
            self.run = Run::Inherited(Note { state: State::Unwatched, ..note.clone() });
        }
        self.save();
    }

    pub fn save(&mut self) {
        let note = self.run.note();
        if note == self.saved.as_ref() {
            return;
        }
        let written = match note.and_then(|note| serde_json::to_vec(note).ok()) {
            Some(text) => fs::write_volatile(&self.path, &text, 0o600),
            None => fs::remove(&self.path),
        };
        match written {
            Ok(()) => self.saved = note.cloned(),
            Err(error) => tracing::debug!(error = %chain(&error), "the note of k3s's run could not be saved"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: WalInode = (1, 100);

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

    fn see(run: &mut LastRun, second: u64, unit: &Known<UnitState>, log: Known<WalInode>) {
        run.update(
            Instant::from_secs(second),
            Some(Reading { role: K3sRole::Server, unit, is_voter: true, wal_inode: log }),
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
