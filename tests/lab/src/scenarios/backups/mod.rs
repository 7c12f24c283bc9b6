//! Backups, their stores, and restores.

mod hardened_restore;
mod latest_backup;
pub(super) mod snapshots;
mod stores;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] =
    &[snapshots::SCENARIOS, stores::SCENARIOS, hardened_restore::SCENARIOS, latest_backup::SCENARIOS];
