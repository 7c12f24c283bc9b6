//! Backups, their stores, and restores.

mod hardened_restore;
pub(super) mod kept_data;
pub(super) mod latest_backup;
mod regenerated;
mod second_cluster;
pub(super) mod snapshots;
mod stores;
mod switched_off;
pub(super) mod without_store;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    snapshots::SCENARIOS,
    stores::SCENARIOS,
    hardened_restore::SCENARIOS,
    latest_backup::SCENARIOS,
    regenerated::SCENARIOS,
    without_store::SCENARIOS,
    switched_off::SCENARIOS,
    second_cluster::SCENARIOS,
    kept_data::SCENARIOS,
];
