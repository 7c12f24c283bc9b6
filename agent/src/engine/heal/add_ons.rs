//! Keeps two pods of CoreDNS and Traefik, in a task of its own: a refused step must hold up no other work, and a
//! budget must go whatever the healer's own plan is.

use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::add_ons::{Mandate, Spreader, Step};
use muster_core::types::chain;
use muster_sys::edge::clock;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::survey::Surveyor;
use crate::engine::tasks::{Output, Probe, Sensor};

const STEADY_INTERVAL: Duration = Duration::from_secs(60);
const BUSY_INTERVAL: Duration = Duration::from_secs(3);
/// How long Kubernetes may take to react to a change.
const BUSY_PERIOD: Duration = Duration::from_secs(45);

pub(crate) struct AddOns {
    probe: Probe<Keeper>,
    mandate: watch::Sender<Mandate>,
}

impl AddOns {
    pub(crate) fn new(wake: &Arc<Notify>) -> Self {
        Self { probe: Probe::new(wake), mandate: watch::Sender::default() }
    }

    pub(crate) fn steer(&mut self, mandate: Option<Mandate>, surveyor: &Surveyor) {
        let is_wanted = mandate.is_some();
        if let Some(mandate) = mandate {
            self.mandate.send_if_modified(|last| std::mem::replace(last, mandate) != *last);
        }

        self.probe.run_if(is_wanted, || Keeper {
            surveyor: surveyor.clone(),
            mandate: self.mandate.subscribe(),
            spreader: Spreader::default(),
            changed: clock::since_boot(),
            refused: Vec::new(),
        });
    }
}

struct Keeper {
    surveyor: Surveyor,
    mandate: watch::Receiver<Mandate>,
    spreader: Spreader,
    /// When the mandate or an add-on last changed.
    changed: Duration,
    /// The steps that failed in the last round. Each is logged once.
    refused: Vec<Step>,
}

impl Keeper {
    async fn take_steps(&mut self, mandate: &Mandate) -> anyhow::Result<()> {
        let api = self.surveyor.kube().required("there is no admin certificate")?;
        let found = api.read_add_ons().await?;

        let refused_before = std::mem::take(&mut self.refused);
        for step in self.spreader.list_steps(mandate, &found.seen) {
            match api.change_add_ons(&found, &step).await {
                Ok(()) => {
                    tracing::info!(?step, "an add-on of k3s was changed");
                    self.spreader.record_success(&step, &found.seen);
                    self.changed = clock::since_boot();
                }
                Err(error) => {
                    if !refused_before.contains(&step) {
                        tracing::warn!(?step, error = %chain(&error), "an add-on was not changed; tried again");
                    }
                    self.refused.push(step);
                }
            }
        }
        Ok(())
    }
}

impl Sensor for Keeper {
    type Reading = ();

    async fn read(&mut self, _: &Output<()>) -> Duration {
        let mandate = self.mandate.borrow_and_update().clone();
        if let Err(error) = self.take_steps(&mandate).await {
            tracing::debug!("the add-ons were not read: {error:#}");
        }

        let is_busy = mandate.is_draining || clock::since_boot() < self.changed + BUSY_PERIOD;
        let interval = if is_busy { BUSY_INTERVAL } else { STEADY_INTERVAL };
        match timeout(interval, self.mandate.changed()).await {
            Ok(Ok(())) => {
                self.changed = clock::since_boot();
                Duration::from_secs(1)
            }
            Ok(Err(_closed)) => STEADY_INTERVAL,
            Err(_elapsed) => Duration::ZERO,
        }
    }
}
