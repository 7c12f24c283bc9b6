//! A type-erased list of the features (backups, upgrades and so on) with their facts of one tick, so that the core
//! can call them without knowing them.

use std::any::Any;
use std::fmt::Debug;

use super::claim_part::ClaimPart;
use super::contract::Feature;
use super::influence::{Checkpoint, Condition, HealerPhase, Hold, Objection};
use super::step::FeatureStep;
use super::view::View;
use super::work::{Situation, Work};
use crate::config::Settings;
use crate::decide::change::due::Due;
use crate::decide::heal::Advice;
use crate::footprint::Write;
use crate::gossip::{Claim, Role};
use crate::status::Status;
use crate::types::receipt::Receipt;
use crate::types::{Hazard, Known, QueueEntry, Why};

/// The facts of each feature, in the order in which the core asks them.
#[derive(Debug, Default)]
pub struct Features(Vec<Box<dyn AnyFeature>>);

impl Features {
    /// Appends a feature about which nothing was read yet.
    pub fn with<F: Feature>(mut self) -> Self {
        const {
            if let Some(owner) = <F::Claim as ClaimPart>::OWNER {
                // `==` is not available in constants.
                assert!(owner.eq_ignore_ascii_case(F::NAME), "this part of the claim is another feature's");
            }
        }
        self.0.push(Box::<F>::default());
        self
    }

    pub fn get<F: Feature>(&self) -> Option<&F> {
        self.iter().find_map(|feature| (feature as &dyn Any).downcast_ref())
    }

    /// # Panics
    /// If the feature is not in the list.
    pub fn get_mut<F: Feature>(&mut self) -> &mut F {
        let found = self.0.iter_mut().find_map(|feature| (&mut **feature as &mut dyn Any).downcast_mut());
        found.unwrap_or_else(|| panic!("{} is not in the list of features", F::NAME))
    }

    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.iter().map(AnyFeature::name)
    }

    pub fn writes(&self) -> impl Iterator<Item = &'static Write> {
        self.iter().flat_map(AnyFeature::writes)
    }

    /// Carries the memory of each feature over from the previous tick.
    pub fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        for (index, feature) in self.0.iter_mut().enumerate() {
            feature.recall(earlier.0.get(index).map(|earlier| &**earlier as &dyn Any), seen);
        }
    }

    pub fn report_condition(&self) -> Condition {
        let mut condition = Condition::default();
        self.iter().for_each(|feature| feature.report_condition(&mut condition));
        condition
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn AnyFeature> {
        self.0.iter().map(|feature| &**feature)
    }
}

impl Clone for Features {
    fn clone(&self) -> Self {
        Self(self.iter().map(AnyFeature::boxed).collect())
    }
}

/// [`Feature`] without the types of its facts and steps. Each method forwards to that trait, which documents it.
pub(crate) trait AnyFeature: Any + Debug + Send + Sync {
    fn boxed(&self) -> Box<dyn AnyFeature>;
    fn name(&self) -> &'static str;
    fn writes(&self) -> &'static [Write];
    fn recall(&mut self, earlier: Option<&dyn Any>, seen: View<'_>);
    fn plan(&self, seen: View<'_>, settings: &Settings, situation: Situation<'_>) -> Work<FeatureStep>;
    fn plan_while_serving(&self, seen: View<'_>, role: Role) -> Work<FeatureStep>;
    fn claim(&self, seen: View<'_>, claim: &mut Claim);
    fn show(&self, seen: View<'_>, status: &mut Status);
    fn issue_receipts(&self, seen: View<'_>, reasons: &[&Why]) -> Vec<Receipt>;
    fn report_condition(&self, condition: &mut Condition);
    fn find_due(&self, seen: View<'_>, role: Role) -> Option<Due<FeatureStep>>;
    fn find_planned(&self, seen: View<'_>) -> Known<QueueEntry>;
    fn find_hazard(&self, seen: View<'_>, hazard: Hazard) -> Known<Why>;
    fn hold(&self, seen: View<'_>, checkpoint: Checkpoint) -> Option<Hold<FeatureStep>>;
    fn object_to_end(&self, seen: View<'_>, meanwhile: &str) -> Option<Objection>;
    fn has_stored_cluster(&self, seen: View<'_>) -> bool;
    fn advise_healer(&self, seen: View<'_>, phase: HealerPhase<'_>) -> Option<Advice>;
}

fn wrap_steps<F: Feature>(work: Work<F::Step>) -> Work<FeatureStep> {
    let Work { steps, why, ledger_change, is_urgent } = work;
    let steps = steps.into_iter().map(|step| FeatureStep::new(F::NAME, step)).collect();
    Work { steps, why, ledger_change, is_urgent }
}

impl<F: Feature> AnyFeature for F {
    fn boxed(&self) -> Box<dyn AnyFeature> {
        Box::new(self.clone())
    }

    fn name(&self) -> &'static str {
        F::NAME
    }

    fn writes(&self) -> &'static [Write] {
        F::WRITES
    }

    fn recall(&mut self, earlier: Option<&dyn Any>, seen: View<'_>) {
        match earlier.and_then(|earlier| earlier.downcast_ref()) {
            Some(earlier) => Feature::recall(self, earlier, seen),
            None => Feature::recall(self, &F::default(), seen),
        }
    }

    fn plan(&self, seen: View<'_>, settings: &Settings, situation: Situation<'_>) -> Work<FeatureStep> {
        wrap_steps::<F>(F::plan(seen.with(self), settings, situation))
    }

    fn plan_while_serving(&self, seen: View<'_>, role: Role) -> Work<FeatureStep> {
        wrap_steps::<F>(F::plan_while_serving(seen.with(self), role))
    }

    fn claim(&self, seen: View<'_>, claim: &mut Claim) {
        if let Some(part) = F::claim(seen.with(self), claim.role) {
            part.write_to(claim);
        }
    }

    fn show(&self, seen: View<'_>, status: &mut Status) {
        F::show(seen.with(self), status);
    }

    fn issue_receipts(&self, seen: View<'_>, reasons: &[&Why]) -> Vec<Receipt> {
        F::issue_receipts(seen.with(self), reasons)
    }

    fn report_condition(&self, condition: &mut Condition) {
        Feature::report_condition(self, condition);
    }

    fn find_due(&self, seen: View<'_>, role: Role) -> Option<Due<FeatureStep>> {
        let due = F::find_due(seen.with(self), role)?;
        Some(due.map_act(|step| FeatureStep::new(F::NAME, step).after_core()))
    }

    fn find_planned(&self, seen: View<'_>) -> Known<QueueEntry> {
        F::find_planned(seen.with(self))
    }

    fn find_hazard(&self, seen: View<'_>, hazard: Hazard) -> Known<Why> {
        F::find_hazard(seen.with(self), hazard)
    }

    fn hold(&self, seen: View<'_>, checkpoint: Checkpoint) -> Option<Hold<FeatureStep>> {
        let Hold { phase, why, note, step, wake } = F::hold(seen.with(self), checkpoint)?;
        let step = step.map(|step| FeatureStep::new(F::NAME, step).after_core());
        Some(Hold { phase, why, note, step, wake })
    }

    fn object_to_end(&self, seen: View<'_>, meanwhile: &str) -> Option<Objection> {
        F::object_to_end(seen.with(self), meanwhile)
    }

    fn has_stored_cluster(&self, seen: View<'_>) -> bool {
        F::has_stored_cluster(seen.with(self))
    }

    fn advise_healer(&self, seen: View<'_>, phase: HealerPhase<'_>) -> Option<Advice> {
        F::advise_healer(seen.with(self), phase)
    }
}
