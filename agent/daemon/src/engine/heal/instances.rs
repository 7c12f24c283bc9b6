//! Asks the cloud, in the background, which machines it has terminated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::discovery::CloudSettings;
use muster_core::types::{Instance, InstancesSeen, Instant};
use muster_discovery::cloud::InstanceLookup;
use tokio::sync::{Notify, watch};

use crate::engine::tasks::{Output, Probe, Sensor};

pub(crate) struct Instances {
    probe: Probe<Lookups>,
    wanted: watch::Sender<BTreeSet<Instance>>,
}

impl Instances {
    pub(crate) fn new(wake: &Arc<Notify>) -> Self {
        Self { probe: Probe::new(wake), wanted: watch::Sender::default() }
    }

    /// Sets the instances to look up, and runs the task if a configured cloud supports lookups.
    pub(crate) fn look_up(&mut self, wanted: BTreeSet<Instance>, clouds: &[CloudSettings]) {
        self.wanted.send_if_modified(|current| {
            let previous = std::mem::replace(current, wanted);
            previous != *current
        });
        self.probe.run_if(clouds.iter().any(CloudSettings::looks_up_instances), || Lookups {
            lookup: InstanceLookup::new(clouds),
            wanted: self.wanted.subscribe(),
        });
    }

    pub(crate) fn read(&self, now: Instant) -> InstancesSeen {
        self.probe.get(now)
    }
}

struct Lookups {
    lookup: InstanceLookup,
    wanted: watch::Receiver<BTreeSet<Instance>>,
}

impl Sensor for Lookups {
    type Reading = InstancesSeen;

    async fn read(&mut self, output: &Output<InstancesSeen>) -> Duration {
        let wanted = self.wanted.borrow_and_update().clone();
        let pause = self.lookup.run_round(&wanted).await;

        let seen = self.lookup.seen.clone();
        if let Some(cause) = &seen.failure
            && output.peek(|last| last.failure.is_none())
        {
            tracing::warn!(cause, "the cloud cannot be asked which machines are terminated");
        }
        output.publish(seen);

        match pause {
            Some(pause) => pause,
            // Nothing is left to ask until the wanted instances change.
            None => self.wanted.changed().await.map_or(Duration::MAX, |()| Duration::ZERO),
        }
    }
}
