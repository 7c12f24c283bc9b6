//! Reads which nodes kured and system-upgrade-controller are working on.

use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::{NoStep, OutsideRestart, OutsideRestarts, View};
use muster_policies::other_tools::{OtherTools, is_answer_needed};
use muster_requests::other_tools::list_outside_restarts;
use muster_sys::edge::clock;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const INTERVAL: Duration = Duration::from_secs(3);

struct Watcher(Reader);

impl Watcher {
    async fn list(&self) -> anyhow::Result<Vec<OutsideRestart>> {
        let api = self.0.kube().required("k3s has not written its certificates")?;
        Ok(list_outside_restarts(&api, clock::wall_seconds()).await?)
    }
}

impl Sensor for Watcher {
    type Reading = Option<OutsideRestarts>;
    const MAX_AGE: Duration = Duration::from_secs(10);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(Some(match self.list().await {
            Ok(restarts) => OutsideRestarts::Listed(restarts),
            Err(error) => OutsideRestarts::Unread(error.to_string()),
        }));
        INTERVAL
    }
}

pub(super) struct ToolDriver {
    watcher: Probe<Watcher>,
}

impl Driver for ToolDriver {
    type Feature = OtherTools;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { watcher: Probe::new(context.wake) }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> OtherTools {
        if !self.watcher.is_running() {
            return OtherTools::new(OutsideRestarts::Unwatched);
        }
        let unanswered = || OutsideRestarts::Unread("the API has not answered yet".to_owned());
        OtherTools::new(self.watcher.get(tick.now).unwrap_or_else(unanswered))
    }

    fn update_sensors(&mut self, seen: View<'_, OtherTools>, context: &Context<'_>) {
        let is_restart_due = context.claim().is_some_and(|claim| claim.restart.due);
        self.watcher.run_if(is_answer_needed(seen, is_restart_due), || Watcher(context.reader()));
    }

    async fn perform(
        &mut self,
        step: Admitted<NoStep>,
        _: View<'_, OtherTools>,
        _: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        match *step.get() {}
    }
}

#[cfg(test)]
mod stories;
