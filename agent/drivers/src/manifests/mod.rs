//! Watches whether k3s applies the manifests of this server.

mod survey;

use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::types::Known;
use muster_policies::manifests::{Manifests, NoStep, Rejection};
use muster_sys::edge::systemd::Init;

pub use self::survey::Survey;
use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const INTERVAL: Duration = Duration::from_secs(30);
/// As often as k3s tries again.
const INTERVAL_WHILE_PENDING: Duration = Duration::from_secs(15);

struct ManifestSensor {
    reader: Reader,
    init: Arc<dyn Init>,
    survey: Survey,
}

impl Sensor for ManifestSensor {
    type Reading = Vec<Rejection>;

    async fn read(&mut self, output: &Output<Vec<Rejection>>) -> Duration {
        let Known::Yes(api) = self.reader.kube() else { return INTERVAL };
        // After a failure the last reading stays, because nothing says that the manifests were applied.
        match self.survey.update(&api, &*self.init, &self.reader.paths).await {
            Ok(pending) => {
                output.publish(self.survey.list_rejections());
                if pending.is_empty() { INTERVAL } else { INTERVAL_WHILE_PENDING }
            }
            Err(cause) => {
                tracing::debug!("k3s's manifests were not checked: {cause:#}");
                INTERVAL
            }
        }
    }
}

pub(super) struct ManifestDriver {
    probe: Probe<ManifestSensor>,
}

impl Driver for ManifestDriver {
    type Feature = Manifests;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { probe: Probe::new(context.wake) }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> Manifests {
        Manifests { rejections: self.probe.get(tick.now) }
    }

    /// The Node need not be Ready, because the rejected manifest may be that of the network plugin.
    fn update_sensors(&mut self, seen: View<'_, Manifests>, context: &Context<'_>) {
        self.probe.run_if(seen.record.is_member_server(), || ManifestSensor {
            reader: context.reader(),
            init: Arc::clone(&context.k3s().init),
            survey: Survey::default(),
        });
    }

    async fn perform(
        &mut self,
        step: Admitted<NoStep>,
        _: View<'_, Manifests>,
        _: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        match *step.get() {}
    }
}

#[cfg(test)]
mod stories;
