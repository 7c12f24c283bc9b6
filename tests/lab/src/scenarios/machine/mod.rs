//! The machine that k3s runs on, and what Muster sets up there.

mod bad_host;
mod bad_input;
pub(super) mod firewall;
mod footprint;
mod host;
mod kubelet;
pub(super) mod memory;
mod metadata;
mod odd_paths;
mod provider_id;
mod uninstall;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    host::SCENARIOS,
    firewall::SCENARIOS,
    kubelet::SCENARIOS,
    footprint::SCENARIOS,
    memory::SCENARIOS,
    metadata::SCENARIOS,
    provider_id::SCENARIOS,
    bad_host::SCENARIOS,
    bad_input::SCENARIOS,
    odd_paths::SCENARIOS,
    uninstall::SCENARIOS,
];
