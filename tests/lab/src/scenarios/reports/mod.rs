//! What Muster tells people about a cluster.

mod first_day;
mod health;
pub(super) mod health_k3s;
pub(super) mod mistakes;
mod outcomes;
pub(super) mod page;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    health::SCENARIOS,
    health_k3s::SCENARIOS,
    outcomes::SCENARIOS,
    page::SCENARIOS,
    mistakes::SCENARIOS,
    first_day::SCENARIOS,
];
