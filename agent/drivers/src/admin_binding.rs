//! The driver for the ClusterRoleBinding that gives administrators' kubeconfigs their rights: reads it in the
//! background, and creates or replaces it. The binding names a group that depends on the current token.

use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_kube::KubeReader;
use muster_policies::admin_binding::{AdminBinding, BindingStep, BoundSubject, is_managed_here};

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const NO_ADMIN_CERTIFICATE: &str = "there is no admin certificate";

async fn read_bound_group(api: &KubeReader<'_>) -> anyhow::Result<BoundSubject> {
    let Some(binding) = api.find_admin_binding().await? else { return Ok(BoundSubject::Nobody) };
    Ok(binding.group().map_or(BoundSubject::Other, |group| BoundSubject::Group(group.to_owned())))
}

struct BindingSensor(Reader);

impl Sensor for BindingSensor {
    type Reading = BoundSubject;

    async fn read(&mut self, output: &Output<BoundSubject>) -> Duration {
        // The last reading stays after a failure, because each step reads the binding again.
        let Ok(api) = self.0.kube().required(NO_ADMIN_CERTIFICATE) else { return RETRY_DELAY };
        let Ok(bound) = read_bound_group(&api).await else { return RETRY_DELAY };
        output.publish(bound);
        INTERVAL
    }
}

pub(super) struct BindingDriver {
    probe: Probe<BindingSensor>,
}

impl Driver for BindingDriver {
    type Feature = AdminBinding;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { probe: Probe::new(context.wake) }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> AdminBinding {
        // Prefer the token that this machine gossips, because during a rotation the settings have an older one.
        let gossiped_token_id = context.claim().and_then(|claim| claim.token.uses.clone());
        let token_id = Some(gossiped_token_id.unwrap_or_else(|| context.settings.token_id()));
        AdminBinding { token_id, bound: self.probe.get(tick.now) }
    }

    fn update_sensors(&mut self, seen: View<'_, AdminBinding>, context: &Context<'_>) {
        self.probe.run_if(is_managed_here(seen), || BindingSensor(context.reader()));
    }

    async fn perform(
        &mut self,
        step: Admitted<BindingStep>,
        _: View<'_, AdminBinding>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let writer = controls.reader().into_writer(&step)?;
        let step = step.into_inner();
        let work = async move {
            let api = writer.kube().required(NO_ADMIN_CERTIFICATE)?;
            if let BindingStep::Replace { group } = &step {
                api.delete_other_admin_binding(group).await?;
            }
            let (BindingStep::Create { group } | BindingStep::Replace { group }) = &step;
            api.create_admin_binding(group).await?;
            read_bound_group(&api).await
        };

        Ok(controls.start_job(work, |driver: &mut Self, bound| driver.probe.output.publish(bound)))
    }

    fn supply(&self, seen: View<'_, AdminBinding>, supplies: &mut Supplies) {
        if let BoundSubject::Group(group) = &seen.own.bound {
            supplies.admin_group = Some(group.clone());
        }
    }
}

#[cfg(test)]
mod stories;
