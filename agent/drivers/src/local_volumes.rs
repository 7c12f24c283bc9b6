//! Lists the PersistentVolumeClaims whose data is on one machine's disk, records which machine holds each, and
//! replaces expendable ones whose machine is gone. A "claim" here is a PVC, except in `peer.claim` and
//! `context.claim()`, which are the state that a machine gossips.

use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::types::labels::LOCAL_CLAIMS;
use muster_core::types::{Known, chain};
use muster_policies::local_volumes::{self, ClaimList, LocalVolumes, VolumeStep};
use muster_requests::local_volumes::{
    NodeSource, free_claim, list_local_claims, read_recorded_claims, record_local_claims,
    record_volume_instance,
};
use tokio::sync::watch;
use tokio::time::timeout;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const INTERVAL: Duration = Duration::from_secs(60);
const URGENT_INTERVAL: Duration = Duration::from_secs(4);

pub(super) struct VolumeDriver {
    probe: Probe<Lister>,
    /// True while a machine is about to go down, so that changed PVCs must be noticed within seconds.
    is_urgent: watch::Sender<bool>,
    unreachable_count: usize,
}

impl Driver for VolumeDriver {
    type Feature = LocalVolumes;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { probe: Probe::new(context.wake), is_urgent: watch::Sender::default(), unreachable_count: 0 }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> LocalVolumes {
        let node = context.k3s().node();
        let list = self.probe.get(tick.now).map(|list| add_machines(ClaimList::clone(&list), context));
        LocalVolumes {
            list: list.map(Arc::new),
            is_unconfirmed: node.yes().is_some_and(|node| !node.annotations.contains_key(LOCAL_CLAIMS)),
            claims_on_own_node: node.map(read_recorded_claims),
        }
    }

    fn update_sensors(&mut self, seen: View<'_, LocalVolumes>, context: &Context<'_>) {
        let is_urgent = local_volumes::is_urgent(seen);
        // List again when a cloud machine becomes unreachable, to record which instance holds its volumes before a
        // replacement takes its name.
        let unreachable =
            seen.peers.peers.values().filter(|peer| !peer.live && peer.claim.instance.is_some()).count();
        let has_newly_unreachable = unreachable > self.unreachable_count;
        self.unreachable_count = unreachable;
        // Every send makes the lister list at once, even if the value is the same.
        if has_newly_unreachable || *self.is_urgent.borrow() != is_urgent {
            self.is_urgent.send_replace(is_urgent);
        }

        let lister = || Lister { reader: context.reader(), is_urgent: self.is_urgent.subscribe() };
        self.probe.run_if(seen.core.serves(), lister);
    }

    async fn perform(
        &mut self,
        step: Admitted<VolumeStep>,
        _: View<'_, LocalVolumes>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        // A failure returns here and keeps the list, so the step is planned again.
        let outcome = take_step(step, controls).await?;

        // The next step needs a new list.
        self.probe.stop();
        controls.wake.notify_one();
        Ok(outcome)
    }

    fn supply(&self, seen: View<'_, LocalVolumes>, supplies: &mut Supplies) {
        supplies.local_claims = local_volumes::list_own_claims(seen).to_vec();
    }
}

async fn take_step(step: Admitted<VolumeStep>, context: &Context<'_>) -> anyhow::Result<Outcome> {
    let writer = context.reader().into_writer(&step)?;
    let api = writer.kube().required("this server has no admin certificate yet")?;
    match step.into_inner() {
        VolumeStep::RecordClaims { node, claims } => {
            record_local_claims(&api, &node, claims.as_deref()).await?
        }
        VolumeStep::RecordVolumeInstance { volume, instance } => {
            record_volume_instance(&api, &volume, &instance).await?
        }
        VolumeStep::ReplaceClaim { claim, volume, .. } => {
            // Require the admission policy, or any agent could have forged the instance on the volume's Node.
            api.require_protection(&context.node.name).await?;
            let claims = add_machines(list_local_claims(&api, NodeSource::Api).await?, context).claims;
            let may_still_be_freed = claims
                .iter()
                .any(|pvc| pvc.volume == volume && pvc.is_expendable && !pvc.is_machine_in_cluster());
            if !may_still_be_freed {
                return Ok(Outcome::Refused(format!(
                    "{claim} is not expendable any more, or its machine is back"
                )));
            }
            free_claim(&api, &volume).await?;
        }
    }
    Ok(Outcome::Done)
}

/// Where a Node has no cloud instance, identifies a volume's machine by the live machine that has the Node's name.
fn add_machines(list: ClaimList, context: &Context<'_>) -> ClaimList {
    list.with_substitute_instances(&Vec::from_iter(context.peers().live().chain(context.claim())))
}

struct Lister {
    reader: Reader,
    is_urgent: watch::Receiver<bool>,
}

impl Sensor for Lister {
    type Reading = Option<Arc<ClaimList>>;
    const MAX_AGE: Duration = Duration::from_secs(150);
    /// The sensor restarts after each step, and Kubernetes needs a moment to show that step's effect.
    const DELAY: Duration = Duration::from_secs(1);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        // A list that is read in a hurry is marked `is_recent`, and decisions trust it to be only seconds old. So it
        // is dropped when a later request fails, whereas a normal list stays until `MAX_AGE`.
        let is_recent = *self.is_urgent.borrow_and_update();
        if let Known::Yes(api) = self.reader.kube() {
            let source = if is_recent { NodeSource::Api } else { NodeSource::Cache };
            match list_local_claims(&api, source).await {
                Ok(list) => output.publish(Some(Arc::new(ClaimList { is_recent, ..list }))),
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "the volumes were not listed");
                    output.amend(|last| {
                        if last.as_ref().is_some_and(|list| list.is_recent) {
                            *last = None;
                        }
                    });
                }
            }
        }

        // Wait out the interval here, so that the driver can cut it short. The caller then need not wait.
        let interval = if is_recent { URGENT_INTERVAL } else { INTERVAL };
        match timeout(interval, self.is_urgent.changed()).await {
            Ok(Err(_closed)) => INTERVAL,
            Ok(Ok(())) | Err(_) => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod stories;
