//! The status's warnings about backups that could not be made, uploaded, or restored in a test (a "drill").

use std::time::Duration;

use muster_core::feature::View;
use muster_core::k3s::fault::explain_log_line;
use muster_core::types::{Rule, Why};

use super::facts::{Backups, BackupsSeen};

/// How late a retry may begin. After that the backup counts as no longer needed here, and its warning ends.
const RETRY_MARGIN: Duration = Duration::from_secs(30);

pub fn warn_not_stored(cause: &str, next: &'static str) -> Why {
    Why::new(Rule::BackupNotStored, format!("the bucket does not have the newest backup: {cause}"), next)
}

/// One warning for each kind of backup step that has failed and is still needed here.
pub fn list_warnings(seen: View<'_, Backups>) -> Vec<Why> {
    let Some(here) = &seen.own.local else { return Vec::new() };
    let mut warnings = Vec::new();

    let retry_at = if here.is_busy { here.step_began_at } else { seen.now };
    // Warn only from the second failure, because a single one is normal while the cluster token changes.
    let keeps_failing = here.last_attempt.is_some_and(|(failed_at, failures)| {
        failures > 1 && retry_at - failed_at < BackupsSeen::RETRY_DELAY + RETRY_MARGIN
    });
    if keeps_failing && let Some((cause, rule)) = &here.causes.not_made {
        let advice_of = |rule| explain_log_line(rule, "").next;
        let next = rule.map_or("tried again within 5 minutes".into(), advice_of);
        warnings.push(Why::new(Rule::BackupFailed, cause.clone(), next));
    }

    // If the store's own check could not write, that is reported elsewhere, with better advice.
    let is_reported = here.store_check.as_ref().is_some_and(|(_, check)| !check.can_write());
    if here.pending_upload.is_some()
        && !is_reported
        && let Some(cause) = &here.causes.not_uploaded
    {
        warnings.push(warn_not_stored(cause, "tried again every 5 minutes; see docs/backups.md"));
    }

    let others = seen.peers.peers.values().filter_map(|peer| peer.claim.backup.as_ref());
    let last_passed_unix = others.chain([&here.local_backups]).filter_map(|backups| backups.drilled).max();
    let has_later_test_passed = last_passed_unix > here.tested_unix;
    if !has_later_test_passed && let Some(cause) = &here.causes.test_failure {
        let next = "make another one and test it: muster backup now, then muster backup drill latest";
        warnings.push(Why::new(Rule::DrillFailed, cause.clone(), next));
    }
    warnings
}

#[cfg(test)]
mod tests;
