//! The API's floating address, and the balancers.

mod balancers;
mod caller;
mod faults;
pub(super) mod floating;
mod managed;
mod matrix;
pub(super) mod site;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    site::SCENARIOS,
    floating::SCENARIOS,
    faults::SCENARIOS,
    balancers::SCENARIOS,
    managed::SCENARIOS,
    matrix::SCENARIOS,
];
