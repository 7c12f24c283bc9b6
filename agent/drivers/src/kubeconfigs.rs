//! The driver for the record of issued kubeconfigs: compares this server's files with the ConfigMap, and writes both.

use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_client::access::issued::{COPY, read_pending, remove_pending};
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::identity::issued::{IssuedKubeconfig, IssuedKubeconfigs};
use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};
use muster_policies::kubeconfigs::{Copies, Kubeconfigs, RecordStep, find_steps, is_managed_here};
use muster_sys::edge::clock;
use muster_sys::edge::fs::state::AnyStateFile;

const INTERVAL: Duration = Duration::from_secs(5);
const NO_ADMIN_CERTIFICATE: &str = "there is no admin certificate";

struct RecordSensor {
    reader: Reader,
    state_dir: PathBuf,
}

impl RecordSensor {
    async fn read_copies(&self) -> anyhow::Result<Copies> {
        let in_api = match self.reader.kube().required(NO_ADMIN_CERTIFICATE) {
            Ok(api) => api.read_issued_kubeconfigs().await.ok(),
            Err(_) => None,
        };
        let on_disk = read_copy(&self.state_dir)?.into_iter().collect();
        Ok(Copies {
            on_disk,
            pending: read_pending(&self.state_dir)?,
            in_api,
            now_unix: clock::wall_seconds(),
        })
    }
}

impl Sensor for RecordSensor {
    type Reading = Kubeconfigs;

    async fn read(&mut self, output: &Output<Kubeconfigs>) -> Duration {
        output.publish(match self.read_copies().await {
            Ok(copies) => Kubeconfigs { due: find_steps(&copies).into(), unreadable: None },
            Err(error) => Kubeconfigs { unreadable: Some(format!("{error:#}")), ..Kubeconfigs::default() },
        });
        INTERVAL
    }
}

fn read_copy(state_dir: &Path) -> anyhow::Result<Vec<IssuedKubeconfig>> {
    Ok(COPY.read(state_dir).into_result()?.unwrap_or_default())
}

fn save(state_dir: &Path, new: &[IssuedKubeconfig], pending: &[IssuedKubeconfig]) -> anyhow::Result<()> {
    let record = IssuedKubeconfigs::from_iter(read_copy(state_dir)?.into_iter().chain(new.iter().cloned()));
    COPY.write(state_dir, &record.valid_at(clock::wall_seconds()).cloned().collect())?;
    Ok(pending.iter().try_for_each(|issued| remove_pending(state_dir, issued))?)
}

pub(super) struct RecordDriver {
    probe: Probe<RecordSensor>,
}

impl RecordDriver {
    /// Drops the steps that were due. The sensor starts again with the next tick, and reads at once.
    fn read_again(&mut self) {
        self.probe.stop();
    }
}

impl Driver for RecordDriver {
    type Feature = Kubeconfigs;
    const STATE_FILES: &[&dyn AnyStateFile] = &[&COPY];

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { probe: Probe::new(context.wake) }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> Kubeconfigs {
        self.probe.get(tick.now)
    }

    fn update_sensors(&mut self, seen: View<'_, Kubeconfigs>, context: &Context<'_>) {
        let sensor =
            || RecordSensor { reader: context.reader(), state_dir: context.settings.state_dir.clone() };
        self.probe.run_if(is_managed_here(seen), sensor);
    }

    async fn perform(
        &mut self,
        step: Admitted<RecordStep>,
        _: View<'_, Kubeconfigs>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let writer = controls.reader().into_writer(&step);
        let state_dir = controls.settings.state_dir.clone();
        let work = async move {
            match step.into_inner() {
                RecordStep::Save { new, pending } => save(&state_dir, &new, &pending)?,
                RecordStep::Publish(added) => {
                    writer?.kube().required(NO_ADMIN_CERTIFICATE)?.record_kubeconfigs(&added).await?;
                }
                RecordStep::Forget(expired) => {
                    writer?.kube().required(NO_ADMIN_CERTIFICATE)?.forget_kubeconfigs(&expired).await?;
                }
            }
            Ok(())
        };
        Ok(controls.start_job(work, |driver: &mut Self, ()| driver.read_again()))
    }
}

#[cfg(test)]
mod stories;
