//! Restarts "stranded" pods, whose IP address is from an earlier pod CIDR of this Node.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::types::Unread;
use muster_k3s::service::stranded_pods::{find_sandboxes, restart_all};
use muster_policies::stranded_pods::{RestartPods, StrandedPods};

use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

struct AddressCheck {
    root: PathBuf,
}

impl Sensor for AddressCheck {
    /// The addresses of the stranded pods, and the cause if they could not be read.
    type Reading = (Vec<IpAddr>, Option<Unread>);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(match find_sandboxes(&self.root) {
            Ok(sandboxes) => (sandboxes.into_keys().collect(), None),
            Err(unread) => (Vec::new(), Some(unread)),
        });
        CHECK_INTERVAL
    }
}

pub(super) struct StrandedPodDriver {
    check: Probe<AddressCheck>,
    /// The number of attempts since stranded pods were first found.
    restarts: u32,
}

impl Driver for StrandedPodDriver {
    type Feature = StrandedPods;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { check: Probe::new(context.wake), restarts: 0 }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> StrandedPods {
        let (addresses, unread) = self.check.get(tick.now);
        if addresses.is_empty() {
            self.restarts = 0;
        }

        let failure = context.last_attempt::<RestartPods>().and_then(|attempt| attempt.failure.clone());
        StrandedPods { addresses, restarts: self.restarts, failure, unread }
    }

    fn update_sensors(&mut self, _: View<'_, StrandedPods>, context: &Context<'_>) {
        self.check.run_if(context.k3s().is_in_service(), || AddressCheck {
            root: context.k3s().paths.root.clone(),
        });
    }

    async fn perform(
        &mut self,
        _: Admitted<RestartPods>,
        _: View<'_, StrandedPods>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let paths = controls.k3s().paths.clone();
        self.restarts += 1;
        let restart = async move { restart_all(&paths.root, &paths.data_dir).await };
        let ignore_result = |_: &mut Self, ()| {};
        Ok(controls.start_job(restart, ignore_result))
    }
}

#[cfg(test)]
mod stories;
