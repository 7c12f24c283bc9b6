//! Rolls k3s's flags back when the operator's new ones fail. Three sets of flags are involved:
//!
//! - the *wanted* flags, which the operator has configured;
//! - the *good* flags, which are the last ones that passed a trial (see `settings.rs`);
//! - the *written* flags, which are in k3s's files: the wanted ones, or the good ones after a rollback.
//!
//! The caller keeps the good flags and the last failure on disk, and passes them in. Its callback
//! `runs_written_flags` says whether the running k3s was started with its files as they are now.

use super::{SettingsSeen, UntestedSettings};

/// A set of the operator's flags.
pub trait Flags: PartialEq {
    /// Whether a restart is enough to roll back from `other` to these flags.
    fn can_replace(&self, other: &Self) -> bool;
}

/// The flags in k3s's files, and the state of their rollback. This is kept only in memory.
#[derive(Debug)]
pub struct WrittenFlags<F> {
    /// `None` until this process has written the files, or found them up to date.
    flags: Option<F>,
    /// Counts the changes of `flags`. Each begins a new trial.
    version: u64,
    /// Why the wanted flags failed. It is set for as long as the good flags are written instead.
    failure_cause: Option<String>,
    /// True from a failure until k3s has been restarted with the good flags, or the rollback is called off.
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

    /// Begins, continues or calls off a rollback, and returns the flags to write instead of `wanted`, if any.
    /// `last_failure` is the flags that last failed a trial, and the cause.
    pub fn update_rollback(
        &mut self,
        wanted: &F,
        good: Option<F>,
        last_failure: Option<(F, String)>,
    ) -> Option<F> {
        if let Some((failed_flags, cause)) = last_failure
            && failed_flags == *wanted
            && let Some(good) = good
            && good.can_replace(wanted)
        {
            self.failure_cause = Some(cause);
            return Some(good);
        }

        // The wanted flags have not failed, or there is no way back from them.
        self.failure_cause = None;
        self.runs_failed_flags = false;
        None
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

    /// Whether k3s runs with flags that have not passed a trial yet, and if so, whether they can be rolled back.
    pub fn find_untested(
        &self,
        good: Option<&F>,
        runs_written_flags: impl FnOnce() -> bool,
    ) -> Option<UntestedSettings> {
        let written = self.flags()?;
        if Some(written) == good || !runs_written_flags() {
            return None;
        }
        let can_roll_back = good.is_some_and(|good| good.can_replace(written));
        Some(if can_roll_back { UntestedSettings::Reversible } else { UntestedSettings::Irreversible })
    }

    /// Notes the end of a rollback once k3s runs with the good flags again. Then reports the state of the rollback.
    pub fn read(
        &mut self,
        load_good_flags: impl FnOnce() -> Option<F>,
        runs_written_flags: impl FnOnce() -> bool,
    ) -> SettingsSeen {
        let has_rollback_ended =
            self.runs_failed_flags && self.flags == load_good_flags() && runs_written_flags();
        if has_rollback_ended {
            self.runs_failed_flags = false;
        }
        SettingsSeen {
            failure_cause: self.failure_cause.clone(),
            runs_failed_settings: self.runs_failed_flags,
            ..SettingsSeen::default()
        }
    }
}
