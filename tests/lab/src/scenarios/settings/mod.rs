//! Changes of the cluster's settings.

mod at_once;
mod gitops;
mod guides;
mod import;
mod pools;
pub(super) mod revisions;
mod revisions_carry;
mod revisions_undo;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    at_once::SCENARIOS,
    gitops::SCENARIOS,
    guides::SCENARIOS,
    import::SCENARIOS,
    pools::SCENARIOS,
    revisions::SCENARIOS,
    revisions_carry::SCENARIOS,
    revisions_undo::SCENARIOS,
];
