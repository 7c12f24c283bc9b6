//! Lists the cluster's local claims in the background, and carries out a server's steps on them.

use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::local_volumes::{self, ClaimList, VolumeStep};
use muster_core::decide::{Observed, tasks};
use muster_core::engine::Outcome;
use muster_core::types::{Known, chain};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::survey::Surveyor;
use crate::engine::Real;
use crate::engine::tasks::{Output, Probe, Sensor};

const INTERVAL: Duration = Duration::from_secs(60);
const URGENT_INTERVAL: Duration = Duration::from_secs(4);

pub(crate) struct LocalVolumes {
    probe: Probe<Lister>,
    is_urgent: watch::Sender<bool>,
    silent_machines: usize,
}

impl LocalVolumes {
    pub(crate) fn new(wake: &Arc<Notify>) -> Self {
        Self { probe: Probe::new(wake), is_urgent: watch::Sender::default(), silent_machines: 0 }
    }

    pub(crate) fn steer(&mut self, seen: &Observed, surveyor: &Surveyor) {
        let is_urgent = local_volumes::is_urgent(seen);
        // A new volume must be tied to its instance before another one takes the name.
        let silent =
            seen.peers.peers.values().filter(|peer| !peer.live && peer.claim.instance.is_some()).count();
        let has_lost_one = std::mem::replace(&mut self.silent_machines, silent) < silent;
        self.is_urgent
            .send_if_modified(|last| std::mem::replace(last, is_urgent) != is_urgent || has_lost_one);

        let lister = || Lister { surveyor: surveyor.clone(), is_urgent: self.is_urgent.subscribe() };
        self.probe.run_if(tasks::surveys(seen), lister);
    }
}

struct Lister {
    surveyor: Surveyor,
    is_urgent: watch::Receiver<bool>,
}

impl Sensor for Lister {
    type Reading = Option<Arc<ClaimList>>;
    const MAX_AGE: Duration = Duration::from_secs(150);
    /// Kubernetes needs a moment for the step after which this task begins again.
    const DELAY: Duration = Duration::from_secs(1);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let is_recent = *self.is_urgent.borrow_and_update();
        if let Known::Yes(api) = self.surveyor.kube() {
            match api.list_local_claims().await {
                Ok(list) => output.publish(Some(Arc::new(ClaimList { is_recent, ..list }))),
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "the volumes were not listed");
                    output.amend(|last| drop(last.take_if(|list| list.is_recent)));
                }
            }
        }

        let interval = if is_recent { URGENT_INTERVAL } else { INTERVAL };
        match timeout(interval, self.is_urgent.changed()).await {
            Ok(Err(_closed)) => INTERVAL,
            Ok(Ok(())) | Err(_) => Duration::ZERO,
        }
    }
}

impl Real {
    pub(super) fn read_local_claims(&self, now: Duration) -> Option<Arc<ClaimList>> {
        let list = self.local_volumes.probe.get(now)?;
        Some(Arc::new(self.add_machines(ClaimList::clone(&list))))
    }

    fn add_machines(&self, list: ClaimList) -> ClaimList {
        let view = self.view.borrow();
        list.with_machines(&Vec::from_iter(view.live().chain(&self.claim)))
    }

    pub(crate) async fn carry_out_volume_step(&mut self, step: VolumeStep) -> anyhow::Result<Outcome> {
        // The next step needs a new list.
        self.local_volumes.probe.stop();
        self.wake.notify_one();

        let surveyor = self.surveyor();
        let api = surveyor.kube().required("this server has no admin certificate yet")?;
        match step {
            VolumeStep::Name { node, claims } => api.name_local_claims(&node, claims.as_deref()).await?,
            VolumeStep::Tie { volume, instance } => api.tie_volume(&volume, &instance).await?,
            VolumeStep::Free { claim, volume, .. } => {
                let claims = self.add_machines(api.list_local_claims().await?).claims;
                if !claims.iter().any(|one| one.volume == volume && one.is_expendable && !one.is_in_cluster())
                {
                    return Ok(Outcome::Refused(format!(
                        "{claim} is not expendable any more, or its machine is back"
                    )));
                }
                api.free_claim(&volume).await?;
            }
        }
        Ok(Outcome::Done)
    }
}
