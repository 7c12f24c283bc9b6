//! Chooses between the operator's flags for k3s and the last ones that worked. `settings.rs` has their trial.

use super::{SettingsSeen, UntestedSettings};

/// A set of the operator's flags.
pub trait Flags: PartialEq {
    /// Whether a restart is enough to go back from the other flags to these.
    fn can_replace(&self, other: &Self) -> bool;
}

/// The flags in k3s's files, as far as this agent knows them. The good and the failed ones are on disk.
#[derive(Debug)]
pub struct WrittenFlags<F> {
    /// Set once this agent has written or confirmed them.
    flags: Option<F>,
    /// Counts the changes of `flags`. Each begins a new trial.
    version: u64,
    failed: Option<String>,
    runs_failed: bool,
}

impl<F> Default for WrittenFlags<F> {
    fn default() -> Self {
        Self { flags: None, version: 0, failed: None, runs_failed: false }
    }
}

impl<F: Flags> WrittenFlags<F> {
    pub fn flags(&self) -> Option<&F> {
        self.flags.as_ref()
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// The good flags, if exactly the wanted ones have failed. Otherwise the record of a failure is out of date.
    pub fn instead_of(&mut self, wanted: &F, good: Option<F>, failed: Option<(F, String)>) -> Option<F> {
        let good = good.filter(|good| good.can_replace(wanted));
        let (cause, good) =
            failed.filter(|(flags, _)| flags == wanted).map(|(_, cause)| cause).zip(good).unzip();
        self.runs_failed &= cause.is_some();
        self.failed = cause;
        good
    }

    pub fn note_written(&mut self, flags: F) {
        if self.flags.as_ref() != Some(&flags) {
            (self.flags, self.version) = (Some(flags), self.version + 1);
        }
    }

    /// Records that the failure of the written flags was saved.
    pub fn note_failure(&mut self) {
        self.runs_failed = true;
    }

    /// `runs_written` is whether k3s was started with the files as they are.
    pub fn untried(&self, good: Option<&F>, runs_written: impl FnOnce() -> bool) -> Option<UntestedSettings> {
        let written = self.flags().filter(|written| Some(*written) != good && runs_written())?;
        let has_way_back = good.is_some_and(|good| good.can_replace(written));
        Some(if has_way_back { UntestedSettings::Changed } else { UntestedSettings::First })
    }

    /// The state of the settings, without their trial.
    pub fn read(
        &mut self,
        good: impl FnOnce() -> Option<F>,
        runs_written: impl FnOnce() -> bool,
    ) -> SettingsSeen {
        self.runs_failed = self.runs_failed && !(self.flags == good() && runs_written());
        SettingsSeen { failed: self.failed.clone(), runs_failed: self.runs_failed, ..SettingsSeen::default() }
    }
}
