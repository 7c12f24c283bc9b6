//! Machines agree on one cluster.

mod death;
mod divide;
mod form;
mod large_founding;
mod obstacles;
mod public;
mod surroundings;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    form::SCENARIOS,
    death::SCENARIOS,
    divide::SCENARIOS,
    large_founding::SCENARIOS,
    surroundings::SCENARIOS,
    public::SCENARIOS,
    obstacles::SCENARIOS,
];
