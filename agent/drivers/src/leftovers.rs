//! Finds and deletes temporary objects that Muster has left in Kubernetes, such as test pods. Only the healer (the
//! server that holds Muster's Lease) does this.

use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_policies::leftovers::{Leftover, Leftovers};
use muster_requests::leftovers::{find_leftovers, remove_leftover};

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const SEARCH_INTERVAL: Duration = Duration::from_secs(300);
/// Used after the list has changed. Removing a leftover from a Node changes the Node's resourceVersion, so its other
/// leftovers can be removed only after a new search.
const BUSY_INTERVAL: Duration = Duration::from_secs(15);
const NO_ADMIN: &str = "there is no admin certificate";

struct Search {
    reader: Reader,
}

impl Search {
    async fn find(&self) -> anyhow::Result<Vec<Leftover>> {
        Ok(find_leftovers(&self.reader.kube().required(NO_ADMIN)?).await?)
    }
}

impl Sensor for Search {
    type Reading = Vec<Leftover>;
    /// The first search waits, because a new healer has more urgent work, and may not know of all pod tests yet.
    const DELAY: Duration = Duration::from_secs(30);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let found = match self.find().await {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!("Muster's leftovers in the API could not be listed: {error:#}");
                return SEARCH_INTERVAL;
            }
        };
        let has_changed = output.peek(|last| *last != found);
        output.publish(found);
        if has_changed { BUSY_INTERVAL } else { SEARCH_INTERVAL }
    }
}

pub(super) struct LeftoverDriver {
    search: Probe<Search>,
}

impl Driver for LeftoverDriver {
    type Feature = Leftovers;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { search: Probe::new(context.wake) }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> Leftovers {
        // A machine asks in its claim for a test pod to be run on it. Before this server's first claim, assume that it
        // does, so that its test pod is not deleted.
        let asks_for_pod_test = context.claim().is_none_or(|claim| claim.restart.pod_test.is_some());
        Leftovers { found: self.search.get(tick.now), asks_for_pod_test }
    }

    fn update_sensors(&mut self, seen: View<'_, Leftovers>, context: &Context<'_>) {
        self.search.run_if(seen.manages_objects(), || Search { reader: context.reader() });
    }

    async fn perform(
        &mut self,
        step: Admitted<Leftover>,
        _: View<'_, Leftovers>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let writer = controls.reader().into_writer(&step)?;
        let leftover = step.into_inner();
        let removal = async move {
            remove_leftover(&writer.kube().required(NO_ADMIN)?, &leftover).await?;
            Ok(leftover)
        };

        Ok(controls.start_job(removal, |driver: &mut Self, removed: Leftover| {
            driver.search.output.amend(|found| found.retain(|other| *other != removed));
        }))
    }
}

#[cfg(test)]
mod stories;
