//! Clusters that lose machines or their quorum.

mod drill;
mod failover;
mod gone;
pub(super) mod half_alive;
mod hand_over;
pub(super) mod heal;
mod heal_long;
pub(super) mod heal_shape;
mod new_leases;
mod recover;
mod roles;
pub(super) mod routine;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    heal::SCENARIOS,
    heal_shape::SCENARIOS,
    heal_long::SCENARIOS,
    roles::SCENARIOS,
    half_alive::SCENARIOS,
    hand_over::SCENARIOS,
    failover::SCENARIOS,
    gone::SCENARIOS,
    recover::SCENARIOS,
    new_leases::SCENARIOS,
    drill::SCENARIOS,
    routine::SCENARIOS,
];
