//! Changes of the cluster's settings.

pub(super) mod at_once;
mod gitops;
mod guides;
mod import;
mod late_crash;
mod manifests;
mod pools;
mod pruning;
pub(super) mod revisions;
mod revisions_carry;
mod revisions_undo;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[
    at_once::SCENARIOS,
    gitops::SCENARIOS,
    guides::SCENARIOS,
    import::SCENARIOS,
    late_crash::SCENARIOS,
    manifests::SCENARIOS,
    pools::SCENARIOS,
    pruning::SCENARIOS,
    revisions::SCENARIOS,
    revisions_carry::SCENARIOS,
    revisions_undo::SCENARIOS,
];
