//! The commands that people type, on a machine and on a workstation.

mod first_year;
pub(super) mod invite;
pub(super) mod manual;
pub(super) mod orders;
mod readme;
mod ssh;
mod tutorial;
mod up_again;
mod windows;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    manual::SCENARIOS,
    readme::SCENARIOS,
    tutorial::SCENARIOS,
    invite::SCENARIOS,
    ssh::SCENARIOS,
    first_year::SCENARIOS,
    windows::SCENARIOS,
    orders::SCENARIOS,
    up_again::SCENARIOS,
];
