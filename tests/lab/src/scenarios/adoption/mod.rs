//! Clusters that Muster takes over.

mod adopt;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[adopt::SCENARIOS];
