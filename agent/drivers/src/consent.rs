//! Tells this machine's autoscaling group that it may put the machine in service, or terminate it. This "consent"
//! completes a lifecycle hook on AWS, and approves a scheduled event on Azure.

use anyhow::bail;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::decide::group::{Consent, GroupFailure, HOOK_PERMISSIONS};
use muster_core::feature::View;
use muster_discovery::cloud::Cloud;
use muster_policies::consent::{Consents, GiveConsent};

use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};

#[derive(Default)]
pub(super) struct ConsentDriver {
    given: Option<Consent>,
}

impl Driver for ConsentDriver {
    type Feature = Consents;

    async fn start(_: &Context<'_>, _: &Launch<'_>) -> Self {
        Self::default()
    }

    async fn read(&mut self, _: Tick<'_>, _: &Context<'_>) -> Consents {
        Consents { given: self.given.clone() }
    }

    fn update_sensors(&mut self, seen: View<'_, Consents>, _: &Context<'_>) {
        // Forget a consent that is no longer due, because the group asks again if the machine leaves a warm pool.
        if seen.discovery.group.due_consent.is_none() {
            self.given = None;
        }
    }

    async fn perform(
        &mut self,
        step: Admitted<GiveConsent>,
        _: View<'_, Consents>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let clouds = Cloud::all(controls.settings, controls.settings.gossip_port);
        let job = send(step.into_inner().0, clouds);
        Ok(controls.start_job(job, |driver: &mut Self, given| driver.given = Some(given)))
    }
}

async fn send(consent: Consent, clouds: Vec<Cloud>) -> anyhow::Result<Consent> {
    for mut cloud in clouds {
        match cloud.give_consent(&consent).await {
            Ok(true) => return Ok(consent),
            // The group belongs to another cloud.
            Ok(false) => {}
            Err(denial @ GroupFailure::Denied { .. }) => {
                bail!("this machine cannot answer its group: {denial}; {HOOK_PERMISSIONS}")
            }
            Err(failure) => bail!("this machine cannot answer its group: {failure}"),
        }
    }
    bail!("the cloud of this machine's group is not configured")
}

#[cfg(test)]
mod stories;
