//! Checks the objects that `healing.wait-for` names.

use std::time::Duration;

use muster_core::config::wait_for::Requirement;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::{NoStep, View};
use muster_policies::wait_for::{Verdict, WaitFor};
use muster_requests::wait_for::find_unmet;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

/// Shorter than a machine's restart, so that no verdict from before it lets the next machine go.
const INTERVAL: Duration = Duration::from_secs(5);

struct Checker {
    reader: Reader,
    requirements: Vec<Requirement>,
}

impl Checker {
    async fn check(&self, requirement: &Requirement) -> anyhow::Result<Option<String>> {
        let api = self.reader.kube().required("k3s has not written its certificates")?;
        Ok(find_unmet(&api, requirement).await?)
    }

    async fn judge(&self) -> Verdict {
        for requirement in &self.requirements {
            let failure = self.check(requirement).await.unwrap_or_else(|error| Some(error.to_string()));
            if let Some(failure) = failure {
                return Verdict::Unmet(format!("{failure} ({requirement})"));
            }
        }
        Verdict::Met
    }
}

impl Sensor for Checker {
    type Reading = Verdict;
    const MAX_AGE: Duration = Duration::from_secs(20);

    async fn read(&mut self, output: &Output<Verdict>) -> Duration {
        output.publish(self.judge().await);
        INTERVAL
    }
}

pub(super) struct WaitDriver {
    checker: Probe<Checker>,
}

impl Driver for WaitDriver {
    type Feature = WaitFor;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { checker: Probe::new(context.wake) }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> WaitFor {
        let settings = &context.settings.wait_for;
        if settings.requirements.is_empty() {
            return WaitFor::default();
        }
        WaitFor::new(self.checker.get(tick.now), settings.limit)
    }

    fn update_sensors(&mut self, seen: View<'_, WaitFor>, context: &Context<'_>) {
        let requirements = &context.settings.wait_for.requirements;
        self.checker.run_if(seen.core.serves() && !requirements.is_empty(), || Checker {
            reader: context.reader(),
            requirements: requirements.clone(),
        });
    }

    async fn perform(
        &mut self,
        step: Admitted<NoStep>,
        _: View<'_, WaitFor>,
        _: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        match *step.get() {}
    }
}

#[cfg(test)]
mod stories;
