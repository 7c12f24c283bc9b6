//! Garbage-collects Muster's short-lived API objects, such as test pods, once nothing needs them.
//!
//! Whoever creates such an object normally removes it, but a crash, a lost machine or a restore can leave it
//! behind.

mod step;

use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::feature::{Feature, Situation, View, Work};
use muster_core::footprint::Write;
use muster_core::gossip::Claim;

pub use step::{Leftover, LeftoverKind};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// The short-lived objects in the API, including those of pod tests that still run.
    pub found: Vec<Leftover>,
    /// Whether this server has asked for a pod test.
    pub asks_for_pod_test: bool,
}

impl Feature for Leftovers {
    const NAME: &str = "leftovers";
    const WRITES: &[Write] = step::WRITES;
    type Step = Leftover;
    type Claim = ();

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<Leftover> {
        if !seen.manages_objects() || seen.core.waits(Operation::Heal).is_some() {
            return Work::default();
        }
        Work::of(seen.own.found.iter().filter(|found| !is_needed(seen, found)).cloned())
    }
}

/// Whether the object belongs to a pod test that its machine still asks for in its claim. If that request has
/// not arrived here yet, deleting the object is harmless, because the test writes it again.
fn is_needed(seen: View<'_, Leftovers>, found: &Leftover) -> bool {
    if !matches!(found.kind, LeftoverKind::TestPod | LeftoverKind::TestAnswer) {
        return false;
    }
    if found.node == seen.node.name {
        return seen.own.asks_for_pod_test;
    }
    let asks_for_test = |claim: &Claim| claim.name == found.node && claim.restart.pod_test.is_some();
    seen.live_members().any(asks_for_test)
}
