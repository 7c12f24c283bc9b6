//! Removes Muster's short-lived objects from the API once nothing needs them.
//!
//! Their makers remove them, too. A crash, a lost machine or a restore can leave one behind.

mod step;

use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::feature::{Feature, Situation, View, Work};
use muster_core::footprint::Write;
use muster_core::gossip::Claim;

pub use step::{Leftover, LeftoverKind};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// With those of the pod tests that still run.
    pub found: Vec<Leftover>,
    /// Whether this server has asked for a pod test.
    pub is_tested: bool,
}

impl Feature for Leftovers {
    const NAME: &str = "leftovers";
    const WRITES: &[Write] = step::WRITES;
    type Step = Leftover;

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<Leftover> {
        if !seen.manages_objects() || seen.core.waits(Operation::Heal).is_some() {
            return Work::default();
        }
        Work::of(seen.own.found.iter().filter(|found| !is_needed(seen, found)).cloned())
    }
}

/// A request may not have arrived yet. Its test then writes the pod or the answer again.
fn is_needed(seen: View<'_, Leftovers>, found: &Leftover) -> bool {
    if !matches!(found.kind, LeftoverKind::TestPod | LeftoverKind::TestAnswer) {
        return false;
    }
    if found.node == seen.node.name {
        return seen.own.is_tested;
    }
    let asks = |claim: &Claim| claim.name == found.node && claim.restart.pod_test.is_some();
    seen.live_members().any(asks)
}
