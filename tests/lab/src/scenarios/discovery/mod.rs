//! How machines find each other, and whom they believe.

mod discover;
pub(super) mod hostile;
pub(super) mod large;
mod liar;
mod outside;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] =
    &[discover::SCENARIOS, hostile::SCENARIOS, liar::SCENARIOS, outside::SCENARIOS, large::SCENARIOS];
