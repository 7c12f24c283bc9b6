//! Syncs the two copies of the list of machines that `muster remove` has revoked: a ConfigMap, and this server's
//! file, which is available while the API is down.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::identity::removals::Removals;
use muster_core::types::{CaHash, Known};
use muster_kube::removals::ListedRemovals;
use muster_policies::removals::{RemovalStep, RemovedMachines, list_refused, merge_removals};
use muster_sys::edge::fs::state::{AnyStateFile, StateFile};
use serde::{Deserialize, Serialize};

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

// The second argument tells the operator what happens if the file is damaged.
const FILE: StateFile<Saved> = StateFile::json(
    "removed-machines.json",
    "a server copies it from the cluster again, and until then gives other machines no token, backup or setting. \
     Without the file, it also gives them to removed machines while the API is down",
);
const INTERVAL: Duration = Duration::from_secs(5);
const NO_ADMIN: &str = "there is no admin certificate";

#[derive(Serialize, Deserialize)]
struct Saved {
    /// Identifies the cluster, even after a restore.
    ca_hash: CaHash,
    machines: Removals,
}

struct ConfigMapSensor(Reader);

impl ConfigMapSensor {
    /// Reads the ConfigMap, but only under Muster's admission policy. Without that, anybody might have written it.
    async fn read_protected(&mut self) -> anyhow::Result<ListedRemovals> {
        let api = self.0.kube().required(NO_ADMIN)?;
        ensure!(api.is_policy_installed().await?, "the admission policy is not in force");
        Ok(api.read_removals().await?)
    }
}

impl Sensor for ConfigMapSensor {
    type Reading = Option<ListedRemovals>;
    const MAX_AGE: Duration = Duration::from_secs(20);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        // The error may be dropped, because other features report an API that is down, and a missing policy.
        if let Ok(listed) = self.read_protected().await {
            output.publish(Some(listed));
        }
        INTERVAL
    }
}

pub(super) struct RemovalDriver {
    saved: Known<Saved>,
    probe: Probe<ConfigMapSensor>,
    /// The content of the ConfigMap that this tick decides on.
    listed: Option<ListedRemovals>,
}

impl Driver for RemovalDriver {
    type Feature = RemovedMachines;
    const STATE_FILES: &[&dyn AnyStateFile] = &[&FILE];

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { saved: FILE.read(&context.settings.state_dir), probe: Probe::new(context.wake), listed: None }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> RemovedMachines {
        if self.saved.is_unknown() {
            self.saved = FILE.read(&context.settings.state_dir);
        }
        // The file counts only on a server, and only for its current cluster. A former server no longer reads the
        // ConfigMap, so its file would keep refusing a machine whose removal was cancelled.
        let is_server = tick.record.is_member_server();
        let mut saved_machines = Removals::default();
        let mut is_file_unreadable = false;
        if is_server && let Some(certificate) = &tick.record.certificate {
            is_file_unreadable = self.saved.is_unknown();
            if let Known::Yes(saved) = &self.saved
                && saved.ca_hash == certificate.ca_hash
            {
                saved_machines = saved.machines.clone();
            }
        }

        self.listed = self.probe.get(tick.now);
        let listed = self.listed.as_ref();
        RemovedMachines {
            saved: saved_machines,
            is_file_unreadable,
            in_config_map: listed.map(|listed| listed.removals.clone()),
            unreadable_entries: listed.map(|listed| listed.unreadable.clone()).unwrap_or_default(),
        }
    }

    fn update_sensors(&mut self, seen: View<'_, RemovedMachines>, context: &Context<'_>) {
        self.probe.run_if(seen.record.is_member_server(), || ConfigMapSensor(context.reader()));
    }

    async fn perform(
        &mut self,
        step: Admitted<RemovalStep>,
        seen: View<'_, RemovedMachines>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let machines = merge_removals(seen);
        if *step.get() == RemovalStep::Save {
            let certificate = seen.record.certificate.as_ref().context("this machine knows no cluster")?;
            let saved = Saved { ca_hash: certificate.ca_hash.clone(), machines };
            FILE.replace(&controls.settings.state_dir, &saved)?;
            self.saved = Known::Yes(saved);
            return Ok(Outcome::Done);
        }

        // The other step writes the merged list to the ConfigMap.
        let writer = controls.reader().into_writer(&step)?;
        let listed = self.listed.clone().context("the ConfigMap was not read")?;
        let work = async move {
            let api = writer.kube().required(NO_ADMIN)?;
            api.write_removals(&listed, &machines).await?;
            Ok(api.read_removals().await?)
        };
        Ok(controls.start_job(work, |driver: &mut Self, listed| driver.probe.output.publish(Some(listed))))
    }

    fn supply(&self, seen: View<'_, RemovedMachines>, supplies: &mut Supplies) {
        supplies.removed = list_refused(seen);
    }
}

#[cfg(test)]
mod stories;
