//! Looks for pods with an address from an earlier range of this Node, and restarts them in the background.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use muster_core::decide::admission::Admitted;
use muster_core::engine::Outcome;
use muster_core::feature::View;
use muster_core::types::Unread;
use muster_features::stranded_pods::{RestartPods, StrandedPods};
use muster_k3s::service::stranded_pods::{find_sandboxes, restart_all};
use muster_sys::edge::clock;

use crate::engine::context::{Context, Controls};
use crate::engine::driver::{Driver, Launch, Tick};
use crate::engine::tasks::{Job, Output, Probe, Sensor};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(120);

struct AddressCheck;

impl Sensor for AddressCheck {
    type Reading = (Vec<IpAddr>, Option<Unread>);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(match find_sandboxes(Path::new("/")) {
            Ok(sandboxes) => (sandboxes.into_keys().collect(), None),
            Err(unread) => (Vec::new(), Some(unread)),
        });
        CHECK_INTERVAL
    }
}

pub(super) struct StrandedPodDriver {
    check: Probe<AddressCheck>,
    restart: Job<anyhow::Result<()>>,
    restarts: u32,
    failure: Option<String>,
    retry_at: Duration,
}

impl Driver for StrandedPodDriver {
    type Feature = StrandedPods;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self {
            check: Probe::new(context.wake),
            restart: Job::default(),
            restarts: 0,
            failure: None,
            retry_at: Duration::ZERO,
        }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> StrandedPods {
        if let Some(result) = self.restart.poll() {
            self.failure = result.err().map(|error| format!("{error:#}"));
        }
        let (addresses, unread) = self.check.get(tick.now);
        if addresses.is_empty() {
            self.restarts = 0;
            self.failure = None;
        }

        let is_restart_due = !self.restart.runs() && tick.now >= self.retry_at;
        StrandedPods {
            addresses,
            is_restart_due,
            restarts: self.restarts,
            failure: self.failure.clone(),
            unread,
        }
    }

    fn steer(&mut self, _: View<'_, StrandedPods>, context: &Context<'_>) {
        self.check.run_if(context.k3s().is_in_service(), || AddressCheck);
    }

    async fn perform(
        &mut self,
        _: Admitted<RestartPods>,
        _: View<'_, StrandedPods>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let data_dir = controls.k3s().paths.data_dir.clone();
        self.restarts += 1;
        self.retry_at = clock::since_boot() + RETRY_DELAY;
        self.restart.begin(controls.wake, async move { restart_all(Path::new("/"), &data_dir).await });
        Ok(Outcome::Begun)
    }
}
