//! Holds the drivers as trait objects, so that the engine can call them without knowing their types.

use std::any::Any;
use std::pin::Pin;

use anyhow::Context as _;
use async_trait::async_trait;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::decide::{Act, Observed};
use muster_core::feature::{Feature, FeatureStep, Features};
use muster_core::status::Status;
use muster_sys::edge::fs::state::AnyStateFile;

use super::context::{Context, Controls, PrepareForK3sStop};
use super::driver::{Driver, Launch, Supplies, Tick};
use super::jobs::StepJobs;
use super::listen::Route;
use super::requests::RequestFile;

type Starting<'a> = Pin<Box<dyn Future<Output = Box<dyn AnyDriver>> + 'a>>;
type Starter = for<'a> fn(&'a Context<'a>, &'a Launch<'a>) -> Starting<'a>;

/// The features, and how to start the driver of each.
#[derive(Clone, Default)]
pub struct DriverList {
    features: Features,
    starters: Vec<(&'static str, Starter)>,
    pub(super) state_files: Vec<&'static dyn AnyStateFile>,
    pub requests: Vec<&'static RequestFile>,
}

impl DriverList {
    pub fn new(features: Features) -> Self {
        Self { features, ..Self::default() }
    }

    pub fn with<D: Driver>(mut self) -> Self {
        self.starters.push((D::Feature::NAME, start::<D>));
        self.state_files.extend(D::STATE_FILES);
        self.requests.extend(D::REQUESTS);
        self
    }

    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.starters.iter().map(|(name, _)| *name)
    }
}

fn start<'a, D: Driver>(context: &'a Context<'a>, launch: &'a Launch<'a>) -> Starting<'a> {
    Box::pin(async { Box::new(D::start(context, launch).await) as Box<dyn AnyDriver> })
}

/// The running drivers, in the order of `list`, and their background jobs.
#[derive(Default)]
pub(super) struct Drivers {
    pub(super) list: DriverList,
    running: Vec<Box<dyn AnyDriver>>,
    jobs: StepJobs,
    pub(super) supplies: Supplies,
}

impl Drivers {
    pub(super) async fn start(list: &DriverList, context: &Context<'_>, launch: &Launch<'_>) -> Self {
        let mut running = Vec::new();
        for (_, start) in &list.starters {
            running.push(start(context, launch).await);
        }
        Self { list: list.clone(), running, ..Self::default() }
    }

    pub(super) fn list_routes(&self, context: &Context<'_>) -> Vec<Route> {
        self.running.iter().filter_map(|driver| driver.route(context)).collect()
    }

    fn find_driver_index(&self, step: &FeatureStep) -> usize {
        self.list.names().position(|name| name == step.feature).expect("every feature has a driver")
    }

    pub(super) async fn read(&mut self, tick: Tick<'_>, context: Context<'_>) -> Features {
        // Deliver the results of finished jobs first, because facts read without them would make the steps repeat.
        for (step, result) in self.jobs.take_ended() {
            let outcome = match result {
                Ok(store_result) => {
                    let index = self.find_driver_index(&step);
                    store_result(&mut *self.running[index] as &mut dyn Any);
                    Outcome::Done
                }
                Err(error) => {
                    let cause = format!("{error:#}");
                    let attempts = context.retries.attempts();
                    let is_new_failure =
                        attempts.iter().all(|attempt| attempt.failure.as_ref() != Some(&cause));
                    if is_new_failure {
                        tracing::warn!(rule = %step.declare().failure, "{cause}");
                    }
                    Outcome::Failed(cause)
                }
            };
            context.retries.record_end_of_job(step, outcome, tick.now);
        }

        let mut features = self.list.features.clone();
        for driver in &mut self.running {
            driver.read(tick, &context, &mut features).await;
        }
        features
    }

    /// Cancels the jobs and retries of obsolete steps, then lets each driver update its sensors and the supplies.
    pub(super) fn update_sensors(&mut self, seen: &Observed, context: Context<'_>) {
        let attempted = Vec::from_iter(context.retries.attempts().iter().map(|attempt| attempt.step.clone()));
        for step in &attempted {
            if self.running[self.find_driver_index(step)].is_obsolete(step, seen, &context) {
                self.jobs.cancel(step);
                context.retries.forget(step);
                context.wake.notify_one();
            }
        }

        self.supplies = Supplies::default();
        for driver in &mut self.running {
            driver.update_sensors(seen, &context, &mut self.supplies);
        }
    }

    pub(super) async fn perform(
        &mut self,
        step: FeatureStep,
        act: &Admitted<Act>,
        seen: &Observed,
        context: Context<'_>,
    ) -> anyhow::Result<Outcome> {
        let index = self.find_driver_index(&step);
        // The performing driver may stop k3s, for which the other drivers must prepare. So borrow them separately.
        let (before, rest) = self.running.split_at_mut(index);
        let (performer, after) = rest.split_at_mut(1);

        let mut controls = Controls { context, other_drivers: &OtherDrivers { before, after }, job: None };
        let outcome = performer[0].perform(act, seen, &mut controls).await?;
        if let Some(work) = controls.job.take() {
            self.jobs.begin(step.clone(), work, controls.wake);
            controls.context.retries.record_job(step);
        }
        Ok(outcome)
    }

    pub(super) fn show(&mut self, seen: &Observed, context: &Context<'_>, status: &mut Status) {
        self.running.iter_mut().for_each(|driver| driver.show(seen, context, status));
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.running.iter().any(|driver| driver.is_outdated())
    }

    pub(super) async fn prepare_for_k3s_stop(&self) {
        for driver in &self.running {
            driver.prepare_for_k3s_stop().await;
        }
    }

    pub(super) async fn shut_down(mut self, is_rebooting: bool) {
        for driver in &mut self.running {
            driver.shut_down(is_rebooting).await;
        }
    }
}

struct OtherDrivers<'a> {
    before: &'a [Box<dyn AnyDriver>],
    after: &'a [Box<dyn AnyDriver>],
}

#[async_trait(?Send)]
impl PrepareForK3sStop for OtherDrivers<'_> {
    async fn prepare_for_k3s_stop(&self) {
        for driver in self.before.iter().chain(self.after) {
            driver.prepare_for_k3s_stop().await;
        }
    }
}

/// [`Driver`] without the types of its facts and steps.
#[async_trait(?Send)]
trait AnyDriver: Any {
    fn is_obsolete(&self, step: &FeatureStep, seen: &Observed, context: &Context<'_>) -> bool;
    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>, features: &mut Features);
    fn update_sensors(&mut self, seen: &Observed, context: &Context<'_>, supplies: &mut Supplies);
    async fn perform(
        &mut self,
        act: &Admitted<Act>,
        seen: &Observed,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome>;
    fn show(&mut self, seen: &Observed, context: &Context<'_>, status: &mut Status);
    fn route(&self, context: &Context<'_>) -> Option<Route>;
    fn is_outdated(&self) -> bool;
    async fn prepare_for_k3s_stop(&self);
    async fn shut_down(&mut self, is_rebooting: bool);
}

#[async_trait(?Send)]
impl<D: Driver> AnyDriver for D {
    fn is_obsolete(&self, step: &FeatureStep, seen: &Observed, context: &Context<'_>) -> bool {
        let (Some(step), Some(seen)) = (step.get(), seen.view_of()) else { return false };
        Driver::is_obsolete(self, step, seen, context)
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>, features: &mut Features) {
        *features.get_mut() = Driver::read(self, tick, context).await;
    }

    fn update_sensors(&mut self, seen: &Observed, context: &Context<'_>, supplies: &mut Supplies) {
        if let Some(seen) = seen.view_of() {
            Driver::update_sensors(self, seen, context);
            self.supply(seen, supplies);
        }
    }

    async fn perform(
        &mut self,
        act: &Admitted<Act>,
        seen: &Observed,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let (step, seen) = act.narrow().zip(seen.view_of()).context("the step is of another feature")?;
        Driver::perform(self, step, seen, controls).await
    }

    fn show(&mut self, seen: &Observed, context: &Context<'_>, status: &mut Status) {
        if let Some(seen) = seen.view_of() {
            Driver::show(self, seen, context, status);
        }
    }

    fn route(&self, context: &Context<'_>) -> Option<Route> {
        Driver::route(self, context)
    }

    fn is_outdated(&self) -> bool {
        Driver::is_outdated(self)
    }

    async fn prepare_for_k3s_stop(&self) {
        Driver::prepare_for_k3s_stop(self).await;
    }

    async fn shut_down(&mut self, is_rebooting: bool) {
        Driver::shut_down(self, is_rebooting).await;
    }
}

#[cfg(test)]
mod tests;
