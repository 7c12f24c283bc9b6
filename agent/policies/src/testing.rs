//! The core's scenes, with every feature in them.

use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::decide::testing as scenes;
use muster_core::decide::{Act, Observed, Plan};
use muster_core::feature::{Feature, FeatureStep, Situation, Step, View};
use muster_core::founding::Certificate;
use muster_core::gossip::Role;
use muster_core::types::Phase;

pub use muster_core::decide::testing::*;

pub fn add_features(seen: &mut Observed) {
    seen.features = crate::list().into();
}

fn with_features(mut seen: Observed) -> Observed {
    add_features(&mut seen);
    seen
}

pub fn alone(ours: &Settings) -> Observed {
    with_features(scenes::alone(ours))
}

pub fn certified(ours: &Settings) -> (Observed, Arc<Certificate>) {
    let (seen, born) = scenes::certified(ours);
    (with_features(seen), born)
}

pub fn healer(ours: &Settings) -> (Observed, Arc<Certificate>) {
    let (seen, born) = scenes::healer(ours);
    (with_features(seen), born)
}

pub fn in_its_turn() -> Observed {
    with_features(scenes::in_its_turn())
}

pub fn leaving(servers: u8) -> Observed {
    with_features(scenes::leaving(servers))
}

pub fn facts_of<F: Feature>(seen: &mut Observed) -> &mut F {
    Arc::make_mut(&mut seen.features).get_mut()
}

pub fn view_of<F: Feature>(seen: &Observed) -> View<'_, F> {
    seen.view_of().unwrap()
}

pub fn act_of<F: Feature>(step: F::Step) -> Act {
    Act::Feature(FeatureStep::new(F::NAME, step))
}

pub fn step_of<S: Step>(act: &Act) -> Option<S> {
    if let Act::Feature(step) = act { step.get().cloned() } else { None }
}

pub fn find_step<S: Step>(plan: &Plan) -> Option<S> {
    plan.acts.iter().find_map(step_of)
}

pub fn serving_situation() -> Situation<'static> {
    Situation {
        phase: Phase::Serving,
        role: Role::Server,
        remains_server: true,
        manages_cluster: true,
        discarded_by: None,
        reasons: &[],
    }
}
