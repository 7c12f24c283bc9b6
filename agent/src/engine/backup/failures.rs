//! The backup steps that have failed, for as long as that matters.

use std::time::Duration;

use crate::backup::BackupsSeen;
use crate::gossip::BackupClaim;
use crate::types::Why;

/// How late a retry may begin.
const RETRY_MARGIN: Duration = Duration::from_secs(30);

/// Why the last attempts failed to make or copy, to upload, and to test a backup.
#[derive(Default)]
pub(super) struct Failures {
    pub(super) not_made: Option<Why>,
    pub(super) not_uploaded: Option<Why>,
    pub(super) not_restored: Option<Why>,
}

impl Failures {
    pub(super) fn first(&self) -> Option<&Why> {
        [&self.not_made, &self.not_uploaded, &self.not_restored].into_iter().flatten().next()
    }

    /// Forgets the failures that no retry will clear, because the step is no longer needed here.
    pub(super) fn forget_outdated<'a>(
        &mut self,
        here: &BackupsSeen,
        now: Duration,
        others: impl Iterator<Item = &'a BackupClaim>,
    ) {
        let is_retried = |(at, _)| now.saturating_sub(at) < BackupsSeen::RETRY_DELAY + RETRY_MARGIN;
        self.not_made.take_if(|_| !here.busy && !here.attempted.is_some_and(is_retried));
        self.not_uploaded.take_if(|_| here.unstored.is_none());
        let passed = others.map(|has| has.drilled).chain([here.own.drilled]).flatten().max();
        self.not_restored.take_if(|_| passed > here.tested_unix);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Rule;

    fn why() -> Option<Why> {
        Some(Why::new(Rule::BackupFailed, "it failed", "tried again"))
    }

    fn is_kept(mut failures: Failures, here: &BackupsSeen, now: Duration, other: &BackupClaim) -> bool {
        failures.forget_outdated(here, now, std::iter::once(other));
        failures.first().is_some()
    }

    #[test]
    fn a_failed_copy_is_forgotten_when_it_is_no_longer_retried() {
        let here = BackupsSeen { attempted: Some((Duration::ZERO, 2)), ..BackupsSeen::default() };
        let kept = |now| is_kept(Failures { not_made: why(), ..Failures::default() }, &here, now, &here.own);
        assert!(kept(BackupsSeen::RETRY_DELAY) && !kept(2 * BackupsSeen::RETRY_DELAY));
    }

    #[test]
    fn a_failed_upload_is_forgotten_with_its_backup() {
        let kept = |unstored| {
            let here = BackupsSeen { unstored, ..BackupsSeen::default() };
            is_kept(Failures { not_uploaded: why(), ..Failures::default() }, &here, Duration::ZERO, &here.own)
        };
        assert!(kept(Some("one".to_owned())) && !kept(None));
    }

    #[test]
    fn a_failed_test_is_forgotten_when_a_later_one_passes_anywhere() {
        let here = BackupsSeen { tested_unix: Some(100), ..BackupsSeen::default() };
        let kept = |drilled| {
            let other = BackupClaim { drilled, ..BackupClaim::default() };
            is_kept(Failures { not_restored: why(), ..Failures::default() }, &here, Duration::ZERO, &other)
        };
        assert!(kept(None) && kept(Some(99)) && !kept(Some(101)));
    }
}
