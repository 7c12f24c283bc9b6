//! How Muster reaches a machine: packages, images and user-data.

mod clouds;
pub(super) mod first_boot;
pub(super) mod golden;
pub(super) mod packages;
mod terraform;
pub(super) mod unattended;
mod unit;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    packages::SCENARIOS,
    unit::SCENARIOS,
    first_boot::SCENARIOS,
    golden::SCENARIOS,
    clouds::SCENARIOS,
    unattended::SCENARIOS,
    terraform::SCENARIOS,
];
