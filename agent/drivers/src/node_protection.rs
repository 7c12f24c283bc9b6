//! Checks and installs the admission policy that keeps k3s agents from writing Muster's orders on Nodes.

use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_policies::node_protection::{NodeProtection, Protect, keeps_policy};

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const NO_ADMIN: &str = "there is no admin certificate";

struct PolicyCheck {
    reader: Reader,
    node: String,
    /// Whether the API has refused a test write. Cached once true, because only a restart of k3s changes it, and each
    /// test adds a refusal to the audit log.
    is_enforced: bool,
}

impl PolicyCheck {
    /// Whether the policy is installed and enforced. The latter is tested with a write, and then remembered.
    async fn check_policy(&mut self) -> anyhow::Result<bool> {
        let api = self.reader.kube().required(NO_ADMIN)?;
        if !api.is_policy_installed().await? {
            return Ok(false);
        }
        self.is_enforced = self.is_enforced || api.is_policy_enforced(&self.node).await?;
        Ok(self.is_enforced)
    }
}

impl Sensor for PolicyCheck {
    /// Whether the policy is missing, not enforced, or could not be checked.
    type Reading = bool;

    async fn read(&mut self, output: &Output<bool>) -> Duration {
        // The error may be dropped, because `perform` then makes the same requests and reports their failure.
        let is_confirmed = self.check_policy().await.unwrap_or(false);
        output.publish(!is_confirmed);
        CHECK_INTERVAL
    }
}

pub(super) struct ProtectionDriver {
    check: Probe<PolicyCheck>,
}

impl Driver for ProtectionDriver {
    type Feature = NodeProtection;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { check: Probe::new(context.wake) }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> NodeProtection {
        NodeProtection {
            is_policy_unconfirmed: self.check.get(tick.now),
            ignores_orders: context.k3s().node().yes().is_some_and(|node| node.has_ignored_orders),
        }
    }

    fn update_sensors(&mut self, seen: View<'_, NodeProtection>, context: &Context<'_>) {
        self.check.run_if(keeps_policy(seen), || PolicyCheck {
            reader: context.reader(),
            node: context.node.name.clone(),
            is_enforced: false,
        });
    }

    async fn perform(
        &mut self,
        step: Admitted<Protect>,
        _: View<'_, NodeProtection>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let writer = controls.reader().into_writer(&step)?;
        let node = controls.node.name.clone();
        let work = async move { writer.kube().required(NO_ADMIN)?.protect_nodes(&node).await };

        // Stopping the check discards its stale result, and the next tick restarts it.
        Ok(controls.start_job(work, |driver: &mut Self, ()| driver.check.stop()))
    }
}

#[cfg(test)]
mod stories;
