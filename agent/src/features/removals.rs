//! Reads and writes the record of removed machines: this server's file, and the ConfigMap.

use std::time::Duration;

use anyhow::Context as _;
use muster_core::decide::admission::Admitted;
use muster_core::engine::Outcome;
use muster_core::feature::View;
use muster_core::identity::removals::Removals;
use muster_core::types::CaHash;
use muster_features::removals::{RemovalStep, RemovedMachines, merge_record};
use muster_kube::removals::ListedRemovals;
use muster_sys::edge::fs::state::{AnyStateFile, LEARNED_AGAIN, StateFile};
use serde::{Deserialize, Serialize};

use crate::engine::client::Reader;
use crate::engine::context::{Context, Controls};
use crate::engine::driver::{Driver, Launch, Supplies, Tick};
use crate::engine::tasks::{Output, Probe, Sensor};

const FILE: StateFile<Saved> = StateFile::json("removed-machines.json", LEARNED_AGAIN);
const INTERVAL: Duration = Duration::from_secs(5);
const NO_ADMIN: &str = "there is no admin certificate";

#[derive(Serialize, Deserialize)]
struct Saved {
    /// It names the cluster, also after a restore.
    ca_hash: CaHash,
    machines: Removals,
}

struct Watch(Reader);

impl Sensor for Watch {
    type Reading = Option<ListedRemovals>;
    const MAX_AGE: Duration = Duration::from_secs(20);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let listed = async { anyhow::Ok(self.0.kube().required(NO_ADMIN)?.read_removals().await?) }.await;
        if let Ok(listed) = listed {
            output.publish(Some(listed));
        }
        INTERVAL
    }
}

pub(super) struct RemovalDriver {
    saved: Option<Saved>,
    watch: Probe<Watch>,
    /// The reading that this tick decides on.
    listed: Option<ListedRemovals>,
}

impl Driver for RemovalDriver {
    type Feature = RemovedMachines;
    const STATE_FILES: &[&dyn AnyStateFile] = &[&FILE];

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        let saved = FILE.read(&context.settings.state_dir).assume_absent("the ConfigMap has the record, too");
        Self { saved, watch: Probe::new(context.wake), listed: None }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> RemovedMachines {
        // A former server does not learn that a removal was cancelled, so it ignores its file.
        let certificate = tick.record.certificate.as_ref().filter(|_| tick.record.is_member_server());
        let saved =
            self.saved.as_ref().filter(|saved| certificate.is_some_and(|own| own.ca_hash == saved.ca_hash));
        self.listed = self.watch.get(tick.now);
        RemovedMachines {
            saved: saved.map(|saved| saved.machines.clone()).unwrap_or_default(),
            listed: self.listed.as_ref().map(|listed| listed.removals.clone()),
        }
    }

    fn steer(&mut self, seen: View<'_, RemovedMachines>, context: &Context<'_>) {
        self.watch.run_if(seen.record.is_member_server(), || Watch(context.reader()));
    }

    async fn perform(
        &mut self,
        step: Admitted<RemovalStep>,
        seen: View<'_, RemovedMachines>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let machines = merge_record(seen);
        if *step.get() == RemovalStep::Save {
            let certificate = seen.record.certificate.as_ref().context("this machine knows no cluster")?;
            let saved = Saved { ca_hash: certificate.ca_hash.clone(), machines };
            FILE.replace(&controls.settings.state_dir, &saved)?;
            self.saved = Some(saved);
            return Ok(Outcome::Done);
        }

        let writer = controls.reader().into_writer(&step)?;
        let listed = self.listed.clone().context("the ConfigMap was not read")?;
        let work = async move {
            let api = writer.kube().required(NO_ADMIN)?;
            api.write_removals(&listed, &machines).await?;
            Ok(api.read_removals().await?)
        };
        Ok(controls.begin_job(work, |driver: &mut Self, listed| driver.watch.output.publish(Some(listed))))
    }

    fn supply(&self, seen: View<'_, RemovedMachines>, supplies: &mut Supplies) {
        supplies.removed = merge_record(seen).list_removed().into_iter().cloned().collect();
        // Only another server's announcement makes this machine leave.
        supplies.removed.remove(&seen.node.id);
    }
}

#[cfg(test)]
mod stories;
