//! The driver for k3s's add-ons, CoreDNS and Traefik: reads their objects in the background, and performs the
//! changes that the feature plans. Only the server that holds the healer's Lease manages them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::types::Instant;
use muster_policies::add_ons::{AddOnStep, AddOns, Preconditions, Spreader, find_preconditions};
use muster_requests::add_ons::{AddOnObjects, change_add_ons, read_add_ons};
use muster_sys::edge::clock;
use tokio::sync::watch;
use tokio::time::timeout;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const STEADY_INTERVAL: Duration = Duration::from_secs(60);
const BUSY_INTERVAL: Duration = Duration::from_secs(3);
/// How long Kubernetes may take to react to a change.
const BUSY_PERIOD: Duration = Duration::from_secs(45);
/// The delay before the next reading after the preconditions have changed.
const NEW_PRECONDITIONS_DELAY: Duration = Duration::from_secs(1);
/// The time limit for a change. It is short, because the control loop waits for the change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

const NO_ADMIN: &str = "there is no admin certificate";

pub(super) struct AddOnDriver {
    probe: Probe<AddOnSensor>,
    pace: watch::Sender<Pace>,
    /// The settings and cluster facts on which the steps depend. `None` unless this server manages the add-ons.
    preconditions: Option<Preconditions>,
    /// Chooses the steps that spread the add-ons' pods over the machines.
    spreader: Spreader,
    /// The objects from which this tick's steps follow.
    objects: Option<Arc<AddOnObjects>>,
    /// Readings that began before this time are ignored, because they predate the last change.
    valid_from: Instant,
}

/// Tells the sensor when to read: often after a change or while a Node is drained, and otherwise rarely.
#[derive(Clone, Copy, Default)]
struct Pace {
    /// When the preconditions or an add-on last changed.
    changed_at: Instant,
    is_draining: bool,
    /// How long the sensor waits before it reads, once it has received a new `Pace`.
    delay: Duration,
}

impl Driver for AddOnDriver {
    type Feature = AddOns;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self {
            probe: Probe::new(context.wake),
            pace: watch::Sender::default(),
            preconditions: None,
            spreader: Spreader::default(),
            objects: None,
            valid_from: Instant::ZERO,
        }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> AddOns {
        let (began_at, objects) = self.probe.get(tick.now);
        self.objects = if began_at >= self.valid_from { objects } else { None };
        let cluster = self.objects.as_ref().map(|objects| objects.seen.clone());
        if let Some(cluster) = &cluster {
            self.spreader.record_reading(cluster);
        }
        AddOns { cluster, spreader: self.spreader.clone() }
    }

    fn update_sensors(&mut self, seen: View<'_, AddOns>, context: &Context<'_>) {
        let previous = std::mem::replace(&mut self.preconditions, find_preconditions(seen, context.settings));
        let Some(preconditions) = &self.preconditions else {
            self.spreader = Spreader::default();
            self.probe.stop();
            return;
        };
        if previous.as_ref() != Some(preconditions) {
            self.pace.send_replace(Pace {
                changed_at: seen.now,
                is_draining: preconditions.is_draining,
                delay: NEW_PRECONDITIONS_DELAY,
            });
        }

        // Drop a reading that needs no step. Otherwise a later change of the preconditions could lead to a step that
        // is based on it when it is a minute old.
        if let Some(objects) = &self.objects
            && self.spreader.list_steps(preconditions, &objects.seen).is_empty()
        {
            self.probe.output.amend(|(_, stored)| {
                // The sensor may have stored a newer reading meanwhile, which must stay.
                if stored.as_ref().is_some_and(|stored| Arc::ptr_eq(stored, objects)) {
                    *stored = None;
                }
            });
        }
        self.probe.run(|| AddOnSensor { reader: context.reader(), pace: self.pace.subscribe() });
    }

    async fn perform(
        &mut self,
        step: Admitted<AddOnStep>,
        _: View<'_, AddOns>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let objects = self.objects.as_ref().context("the add-ons were not read")?;
        let writer = controls.reader().into_writer(&step)?;
        let api = writer.kube().required(NO_ADMIN)?;
        let step = step.get();

        let result = timeout(CHANGE_TIMEOUT, change_add_ons(&api, objects, step)).await;
        self.pace.send_modify(|pace| pace.delay = BUSY_INTERVAL);
        // After a failure the reading stays valid, so the step is planned again.
        result.context("the API did not answer in time")??;

        tracing::info!(?step, "an add-on of k3s was changed");
        self.spreader.record_success(step, &objects.seen);
        self.valid_from = clock::now();
        self.pace.send_modify(|pace| pace.changed_at = self.valid_from);
        Ok(Outcome::Done)
    }
}

struct AddOnSensor {
    reader: Reader,
    pace: watch::Receiver<Pace>,
}

impl AddOnSensor {
    async fn read_objects(&self) -> anyhow::Result<AddOnObjects> {
        Ok(read_add_ons(&self.reader.kube().required(NO_ADMIN)?).await?)
    }
}

impl Sensor for AddOnSensor {
    /// When the reading began, and what it found.
    type Reading = (Instant, Option<Arc<AddOnObjects>>);

    /// Reads once. Unlike most sensors, it waits out the interval itself, so that a new `Pace` can cut it short.
    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let began_at = clock::now();
        let pace = *self.pace.borrow_and_update();
        let objects = self.read_objects().await;
        if let Err(error) = &objects {
            tracing::debug!("the add-ons were not read: {error:#}");
        }
        output.update(|reading| {
            let wakes_loop = objects.is_ok();
            *reading = (began_at, objects.ok().map(Arc::new));
            wakes_loop
        });

        let is_busy = pace.is_draining || clock::now() < pace.changed_at + BUSY_PERIOD;
        let interval = if is_busy { BUSY_INTERVAL } else { STEADY_INTERVAL };
        match timeout(interval, self.pace.changed()).await {
            Ok(Ok(())) => self.pace.borrow().delay,
            Ok(Err(_closed)) => STEADY_INTERVAL,
            // The whole interval has passed, so the next reading is due at once.
            Err(_elapsed) => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod stories;
