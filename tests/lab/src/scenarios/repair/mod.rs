//! Files that are damaged, unreadable, or lost in a power cut.

mod cuts;
pub(super) mod damage;
mod damage_live;
mod disk_error;
mod unreadable;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    damage::SCENARIOS,
    damage_live::SCENARIOS,
    disk_error::SCENARIOS,
    cuts::SCENARIOS,
    unreadable::SCENARIOS,
];
