//! Changed flags of k3s on one machine: its files, and the production choice between them.

use muster_core::decide::change::last_good::{self, WrittenFlags};
use muster_core::decide::change::{Check, SettingsVerdict};
use muster_core::decide::{Readings, TrialReading};
use muster_core::gossip::Role;
use muster_core::types::{Instant, Known};

use crate::world::World;

/// The operator's flags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Edits {
    /// How many harmless changes were made.
    pub good: u8,
    /// Whether one flag makes k3s exit.
    pub bad: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Flags(Role, Edits);

impl last_good::Flags for Flags {
    fn can_replace(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

#[derive(Debug, Default)]
pub struct SettingsFiles {
    pub wanted: Edits,
    in_file: Edits,
    pub started: Edits,
    /// Since when the file has differed from what k3s started with.
    changed_at: Option<Instant>,
    good: Option<Flags>,
    failed: Option<(Flags, String)>,
    memory: WrittenFlags<Flags>,
}

impl SettingsFiles {
    pub fn restart_agent(&mut self) {
        self.memory = WrittenFlags::default();
    }

    /// Writes the flags into k3s's file.
    pub fn configure(&mut self, role: Role) {
        let wanted = Flags(role, self.wanted);
        let instead = self.memory.update_rollback(&wanted, self.good, self.failed.clone());
        self.failed.take_if(|_| instead.is_none());
        let flags = instead.unwrap_or(wanted);
        self.in_file = flags.1;
        self.memory.note_written(flags);
    }

    /// Puts the files of the tool that installed k3s back.
    pub fn revert(&mut self) {
        self.in_file = Edits::default();
    }

    /// Starts k3s with its file. Returns whether it works.
    pub fn start_k3s(&mut self) -> bool {
        self.started = self.in_file;
        !self.started.bad
    }

    pub fn has_good_ones(&self) -> bool {
        self.good.is_some()
    }

    pub fn has_failed(&self) -> bool {
        self.failed.is_some()
    }
}

impl World {
    /// Adds the flags to the readings, and a check for the trial of every start. The one workload always runs.
    pub fn observe_settings(&mut self, number: u8, seen: &mut Readings) {
        let machine = self.machine(number);
        let own = &mut machine.maintenance.settings;
        let runs_written = own.started == own.in_file;
        let restart = &mut seen.restart;
        restart.settings = own.memory.read(|| own.good, || runs_written);
        restart.changed_settings.extend((!runs_written).then(|| "kubelet-arg".to_owned()));
        own.changed_at = own.changed_at.or(Some(seen.now)).filter(|_| !runs_written);
        restart.files_changed_at = restart.files_changed_at.max(own.changed_at);
        let check = machine.memory.wants_check(seen.now).then(|| {
            let found = Ok([("dns".to_owned(), true)].into());
            (Check { began: seen.now, workloads: found }, Known::Yes(["dns".to_owned()].into()))
        });
        seen.trial = Some(TrialReading {
            kubelet_release: restart.release.running.clone(),
            check,
            untested_settings: own.memory.find_untested(own.good.as_ref(), || runs_written),
            settings_version: own.memory.version(),
        });
    }

    /// Saves the verdict on the written flags.
    pub fn save_settings(&mut self, number: u8) {
        let machine = self.machine(number);
        let own = &mut machine.maintenance.settings;
        let Some((verdict, &flags)) = machine.memory.settings_verdict.take().zip(own.memory.flags()) else {
            return;
        };
        match verdict {
            SettingsVerdict::Good => own.good = Some(flags),
            SettingsVerdict::Retry => own.failed = None,
            SettingsVerdict::Failed(cause) => {
                own.failed = Some((flags, cause));
                own.memory.note_failure();
                self.say(number, || format!("gives up its settings: {:?}", flags.1));
                if !flags.1.bad {
                    self.blames(number, "settings");
                }
            }
        }
    }
}
