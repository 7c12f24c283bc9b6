//! Keeps k3s's privileged add-ons off workers. The server that holds the healer's Lease reads the admission policy,
//! the Nodes and the add-ons' pods in the background, and performs the steps that the feature plans.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_kube::protection::confinement::Subjects;
use muster_policies::add_on_placement::{AddOnPlacement, PlacementSeen, PlacementStep};
use muster_requests::add_ons::placement::{PlacementObjects, place_add_ons, read_placement};

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

/// Each reading goes through all Nodes, so each Node adds to the interval.
const INTERVAL: Duration = Duration::from_secs(15);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(250);
const LONGEST_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const NO_ADMIN: &str = "there is no admin certificate";

type Reading = Option<(Arc<PlacementSeen>, Arc<PlacementObjects>)>;

struct PlacementSensor {
    reader: Reader,
    subjects: Subjects,
}

impl PlacementSensor {
    async fn read_cluster(&self) -> anyhow::Result<(PlacementSeen, PlacementObjects)> {
        Ok(read_placement(&self.reader.kube().required(NO_ADMIN)?, &self.subjects).await?)
    }
}

impl Sensor for PlacementSensor {
    type Reading = Reading;

    async fn read(&mut self, output: &Output<Reading>) -> Duration {
        let (seen, objects) = match self.read_cluster().await {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!("the placement of the add-ons was not read: {error:#}");
                output.amend(|reading| *reading = None);
                return RETRY_INTERVAL;
            }
        };
        let nodes = u32::try_from(seen.nodes.len()).unwrap_or(u32::MAX);

        output.update(|reading| {
            let has_changed = reading.as_ref().is_none_or(|(earlier, _)| **earlier != seen);
            *reading = Some((Arc::new(seen), Arc::new(objects)));
            has_changed
        });
        LONGEST_INTERVAL.min(INTERVAL + INTERVAL_PER_NODE * nodes)
    }
}

pub(super) struct PlacementDriver {
    probe: Probe<PlacementSensor>,
    /// What the running probe looks for.
    subjects: Subjects,
    /// The objects from which this tick's steps follow.
    objects: Option<Arc<PlacementObjects>>,
}

impl Driver for PlacementDriver {
    type Feature = AddOnPlacement;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        let subjects = Subjects::without(&context.settings.k3s.disable);
        Self { probe: Probe::new(context.wake), subjects, objects: None }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> AddOnPlacement {
        let (cluster, objects) = self.probe.get(tick.now).unzip();
        self.objects = objects;
        AddOnPlacement { cluster }
    }

    fn update_sensors(&mut self, seen: View<'_, AddOnPlacement>, context: &Context<'_>) {
        let subjects = Subjects::without(&context.settings.k3s.disable);
        if subjects != self.subjects {
            self.subjects = subjects;
            self.probe.stop();
        }
        self.probe.run_if(seen.manages_objects(), || PlacementSensor {
            reader: context.reader(),
            subjects: self.subjects.clone(),
        });
    }

    async fn perform(
        &mut self,
        step: Admitted<PlacementStep>,
        _: View<'_, AddOnPlacement>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let objects = self.objects.clone().context("the add-ons were not read")?;
        let writer = controls.reader().into_writer(&step)?;
        let step = step.into_inner();
        let work =
            async move { Ok(place_add_ons(&writer.kube().required(NO_ADMIN)?, &objects, &step).await?) };

        // Stopping the probe discards its stale reading, and the next tick restarts it.
        Ok(controls.start_job(work, |driver: &mut Self, ()| driver.probe.stop()))
    }
}

#[cfg(test)]
mod stories;
