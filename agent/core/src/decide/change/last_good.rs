//! Chooses between the operator's flags for k3s and the last ones that worked (the good flags). `settings.rs` has
//! the trial, which decides whether new flags work.

use super::{SettingsSeen, UntestedSettings};

/// A set of the operator's flags.
pub trait Flags: PartialEq {
    /// Whether a restart is enough to go back from the other flags to these.
    fn can_replace(&self, other: &Self) -> bool;
}

/// The flags in k3s's files, as far as this process knows them. The good and the failed ones are on disk.
#[derive(Debug)]
pub struct WrittenFlags<F> {
    /// `None` until this process has written the files, or found them up to date.
    flags: Option<F>,
    /// Counts the changes of `flags`. Each begins a new trial.
    version: u64,
    /// Why the operator's flags failed, while the good flags replace them.
    failure_cause: Option<String>,
    runs_failed_flags: bool,
}

impl<F> Default for WrittenFlags<F> {
    fn default() -> Self {
        Self { flags: None, version: 0, failure_cause: None, runs_failed_flags: false }
    }
}

impl<F: Flags> WrittenFlags<F> {
    pub fn flags(&self) -> Option<&F> {
        self.flags.as_ref()
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the good flags if they must replace `wanted`, because exactly those flags have failed. `failed` is
    /// the saved failure with its cause. A failure of other flags is out of date, and is ignored.
    pub fn choose_fallback(&mut self, wanted: &F, good: Option<F>, failed: Option<(F, String)>) -> Option<F> {
        let good = good.filter(|good| good.can_replace(wanted));
        let cause = failed.filter(|(flags, _)| flags == wanted).map(|(_, cause)| cause);
        if good.is_none() || cause.is_none() {
            self.runs_failed_flags = false;
            self.failure_cause = None;
            return None;
        }
        self.failure_cause = cause;
        good
    }

    pub fn note_written(&mut self, flags: F) {
        if self.flags.as_ref() != Some(&flags) {
            self.flags = Some(flags);
            self.version += 1;
        }
    }

    /// Records that the written flags have failed. The caller has saved that failure on disk.
    pub fn note_failure(&mut self) {
        self.runs_failed_flags = true;
    }

    /// `Some` if k3s runs with flags that are not known to work: `Changed` if they can be rolled back, else `First`.
    pub fn find_untested(
        &self,
        good: Option<&F>,
        runs_current_files: impl FnOnce() -> bool,
    ) -> Option<UntestedSettings> {
        let written = self.flags()?;
        if Some(written) == good || !runs_current_files() {
            return None;
        }
        let has_way_back = good.is_some_and(|good| good.can_replace(written));
        Some(if has_way_back { UntestedSettings::Changed } else { UntestedSettings::First })
    }

    /// Reports whether the flags have failed, and clears `runs_failed_flags` once k3s runs with the good flags again.
    pub fn read(
        &mut self,
        good: impl FnOnce() -> Option<F>,
        runs_current_files: impl FnOnce() -> bool,
    ) -> SettingsSeen {
        if self.runs_failed_flags && self.flags == good() && runs_current_files() {
            self.runs_failed_flags = false;
        }
        SettingsSeen {
            failure_cause: self.failure_cause.clone(),
            runs_failed_settings: self.runs_failed_flags,
            ..SettingsSeen::default()
        }
    }
}
