//! Changes of the cluster's settings.

mod pools;
pub(super) mod revisions;
mod revisions_carry;
mod revisions_undo;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] =
    &[pools::SCENARIOS, revisions::SCENARIOS, revisions_carry::SCENARIOS, revisions_undo::SCENARIOS];
