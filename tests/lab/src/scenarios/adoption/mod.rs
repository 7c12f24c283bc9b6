//! Clusters that Muster takes over.

mod adopt;
mod other_tools;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[adopt::SCENARIOS, other_tools::SCENARIOS];
