//! Changes of the cluster's settings.

pub(super) mod revisions;
mod revisions_carry;
mod revisions_undo;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] =
    &[revisions::SCENARIOS, revisions_carry::SCENARIOS, revisions_undo::SCENARIOS];
