//! Checks in the background that the host settings that k3s needs, and the firewall rules for pods' host ports,
//! are still in place, and restores them if not.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_host::{
    HostRequirements, LocalMachine, Tree, UPKEEP_INTERVAL, Upkeep, UpkeepCheck, list_drifted_rows, repair,
};
use muster_k3s::Paths;
use muster_k3s::service::host_ports;
use muster_policies::host_upkeep::{CorrectHost, HostUpkeep, checks_for_drift};
use muster_sys::edge::clock;

use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

struct HostCheck {
    tree: Tree,
    wanted: HostRequirements,
}

impl Sensor for HostCheck {
    /// The names of the settings that no longer have their wanted value.
    type Reading = BTreeSet<&'static str>;
    const DELAY: Duration = UPKEEP_INTERVAL;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        output.publish(list_drifted_rows(&self.tree, &self.wanted));
        UPKEEP_INTERVAL
    }
}

struct HostPortCheck {
    paths: Paths,
    pod_index: usize,
}

impl Sensor for HostPortCheck {
    /// Whether the rules for host ports have been flushed.
    type Reading = bool;

    async fn read(&mut self, output: &Output<bool>) -> Duration {
        let is_flushed = host_ports::is_flushed(&self.paths.root, &self.paths.data_dir, self.pod_index).await;
        // Each reading checks one pod. Stay with a pod whose rules are missing, until they are back.
        if !is_flushed {
            self.pod_index += 1;
        }
        output.publish(is_flushed);
        UPKEEP_INTERVAL
    }
}

pub(super) struct UpkeepDriver {
    check: Probe<HostCheck>,
    ports: Probe<HostPortCheck>,
    /// The history of drifts and repairs, from which the backoffs and the warnings follow.
    upkeep: Upkeep,
}

impl Driver for UpkeepDriver {
    type Feature = HostUpkeep;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { check: Probe::new(context.wake), ports: Probe::new(context.wake), upkeep: Upkeep::default() }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> HostUpkeep {
        let drifted = self.check.get(tick.now);
        // Leave out the settings ("rows" of the table of host checks) that are in backoff after a failed repair.
        let due_for_repair = &drifted - &self.upkeep.rows_in_backoff(tick.now);
        self.upkeep.record(tick.now, &UpkeepCheck::without_repairs(drifted));
        HostUpkeep { failing_checks: due_for_repair, lacks_host_ports: self.ports.get(tick.now) }
    }

    fn update_sensors(&mut self, seen: View<'_, HostUpkeep>, context: &Context<'_>) {
        self.ports.run_if(checks_for_drift(seen), || HostPortCheck {
            paths: context.k3s().paths.clone(),
            pod_index: 0,
        });

        let Some(wanted) = context.host_profile() else {
            self.check.stop();
            return;
        };
        self.check.run_if(checks_for_drift(seen), || HostCheck {
            tree: Tree::new(&context.k3s().paths.root),
            wanted,
        });
    }

    async fn perform(
        &mut self,
        step: Admitted<CorrectHost>,
        seen: View<'_, HostUpkeep>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        if *step.get() == CorrectHost::HostPorts {
            let paths = controls.k3s().paths.clone();
            let work = async move { host_ports::restore_all(&paths.root, &paths.data_dir).await };
            let on_restored =
                |driver: &mut Self, ()| driver.ports.output.publish(/* is_flushed */ false);
            return Ok(controls.start_job(work, on_restored));
        }

        // The profile (what k3s needs of this host) is missing until the host is prepared: nothing to correct yet.
        let Some(wanted) = controls.host_profile() else { return Ok(Outcome::AlreadySo) };
        let in_backoff = self.upkeep.rows_in_backoff(seen.now);
        let mut machine = LocalMachine::live(&controls.settings.state_dir);

        let work = async move {
            let result = repair(&mut machine, &wanted, &in_backoff).await;
            result.context("the settings of this host were not corrected")
        };
        Ok(controls.start_job(work, Self::record_result))
    }

    fn supply(&self, _: View<'_, HostUpkeep>, supplies: &mut Supplies) {
        supplies.warnings.extend(self.upkeep.faults());
    }
}

impl UpkeepDriver {
    fn record_result(&mut self, found: UpkeepCheck) {
        let now = clock::now();
        self.upkeep.record(now, &found);
        // Keep only the failed repairs in the reading, or the corrected settings would trigger the step again.
        self.check.output.amend(|drifted| *drifted = self.upkeep.rows_in_backoff(now));
    }
}

#[cfg(test)]
pub(super) mod stories;
