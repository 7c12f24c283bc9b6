//! The state files whose damage the agent reports. The ledger and the requests have rules of their own.

use std::path::Path;

use muster_core::types::Why;
use muster_k3s::config::{last_good, permanent, started};
use muster_k3s::data::data_mounts;
use muster_sys::edge::fs::state::{AnyStateFile, StateFile};

use super::drivers::DriverList;
pub use super::k3s::repair::REPAIRS;

/// The k3s release of the backup being restored, if the release in this machine's image cannot restore it.
pub const RESTORED_RELEASE: StateFile<String> =
    StateFile::json("restored-release.json", "it is not needed once the restored cluster serves");

/// The engine's own state files. Each feature's driver lists its own in `STATE_FILES`.
const ENGINE_FILES: &[&dyn AnyStateFile] = &[
    &super::old_tokens::FILE,
    &permanent::FILE,
    &last_good::GOOD_FLAGS_FILE,
    &last_good::FAILED_FLAGS_FILE,
    &started::FILE,
    &started::RELEASES,
    &data_mounts::RECORD,
    &REPAIRS,
    &RESTORED_RELEASE,
    &super::database::REVISION_FILE,
    &super::group::ARRIVED,
    &super::trial::RUNNING_WORKLOADS,
    &crate::drill::record::LAST_DRILL_FILE,
    &muster_config::sources::inherited::FILE,
    &crate::adopt::originals::FILE,
    &crate::adopt::settings::ADDRESSES,
    &crate::adopt::originals::BEFORE,
    &super::heal::leave_order::LAST_ORDER,
];

pub fn list_all(drivers: &DriverList) -> impl Iterator<Item = &'static dyn AnyStateFile> {
    ENGINE_FILES.iter().chain(&drivers.state_files).copied()
}

/// The names of the state files and of the requests, for the integration tests in `tests/lab`.
pub fn names(drivers: &DriverList) -> Vec<&'static str> {
    let requests =
        super::requests::FILES.iter().copied().chain(drivers.requests.iter().map(|file| file.name));
    list_all(drivers).map(AnyStateFile::name).chain(requests).collect()
}

/// A warning for each damaged state file.
pub fn list_damage_warnings(drivers: &DriverList, state_dir: &Path) -> impl Iterator<Item = Why> {
    list_all(drivers).filter_map(move |file| file.damage(state_dir))
}
