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
    /// Set once this process has written or confirmed them.
    flags: Option<F>,
    /// Counts the changes of `flags`. Each begins a new trial.
    version: u64,
    /// Why the operator's flags failed, while the good flags replace them.
    failed: Option<String>,
    /// Whether k3s still runs with the flags that failed.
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

    /// Returns the good flags if they must replace `wanted`, because exactly those flags have failed. `failed` is
    /// the saved failure with its cause. A failure of other flags is out of date, and is ignored.
    pub fn choose_fallback(&mut self, wanted: &F, good: Option<F>, failed: Option<(F, String)>) -> Option<F> {
        let good = good.filter(|good| good.can_replace(wanted));
        let cause = failed.filter(|(flags, _)| flags == wanted).map(|(_, cause)| cause);
        if good.is_none() || cause.is_none() {
            self.runs_failed = false;
            self.failed = None;
            return None;
        }
        self.failed = cause;
        good
    }

    pub fn note_written(&mut self, flags: F) {
        if self.flags.as_ref() != Some(&flags) {
            self.flags = Some(flags);
            self.version += 1;
        }
    }

    /// Records that the failure of the written flags was saved.
    pub fn note_failure(&mut self) {
        self.runs_failed = true;
    }

    /// `Some` if k3s runs with flags that are not known to work. `uses_files`: whether it runs with the current files.
    pub fn find_untested(
        &self,
        good: Option<&F>,
        uses_files: impl FnOnce() -> bool,
    ) -> Option<UntestedSettings> {
        let written = self.flags()?;
        if Some(written) == good || !uses_files() {
            return None;
        }
        let has_way_back = good.is_some_and(|good| good.can_replace(written));
        Some(if has_way_back { UntestedSettings::Changed } else { UntestedSettings::First })
    }

    /// Reports whether the flags have failed, and clears `runs_failed` once k3s runs with the good flags again.
    pub fn read(
        &mut self,
        good: impl FnOnce() -> Option<F>,
        uses_files: impl FnOnce() -> bool,
    ) -> SettingsSeen {
        if self.runs_failed && self.flags == good() && uses_files() {
            self.runs_failed = false;
        }
        SettingsSeen {
            failure_cause: self.failed.clone(),
            runs_failed_settings: self.runs_failed,
            ..SettingsSeen::default()
        }
    }
}
