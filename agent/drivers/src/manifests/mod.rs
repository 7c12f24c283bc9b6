//! Watches whether k3s applies the manifests of this server.

mod survey;

use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::{NoStep, View};
use muster_policies::manifests::Manifests;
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
    type Reading = Manifests;
    /// So that a check that hangs does not count as working.
    const MAX_AGE: Duration = Duration::from_secs(120);

    async fn read(&mut self, output: &Output<Manifests>) -> Duration {
        let pending = self.list_pending().await;
        let is_any_pending = pending.as_ref().is_ok_and(|names| !names.is_empty());
        // After a failure the last rejections stay, because nothing says that the manifests were applied.
        let check = pending.map(drop).map_err(|cause| format!("{cause:#}"));
        output.publish(Manifests { rejections: self.survey.list_rejections(), check: Some(check) });
        if is_any_pending { INTERVAL_WHILE_PENDING } else { INTERVAL }
    }
}

impl ManifestSensor {
    async fn list_pending(&mut self) -> anyhow::Result<Vec<String>> {
        let api = self.reader.kube().required("this server has no admin certificate yet")?;
        self.survey.update(&api, &*self.init, &self.reader.paths).await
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
        self.probe.get(tick.now)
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
