//! Asks the cloud whether the instances of unreachable machines still exist, by their recorded instance IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::discovery::{CloudKind, CloudSettings};
use muster_core::types::{Instance, InstanceStatus, InstancesSeen};
use muster_sys::edge::clock;
use muster_sys::edge::http::web::Web;
use tokio::time::Instant;

use super::api::InstanceApi;
use super::{Api, Failure, MAX_REQUESTED_PAUSE, aws, azure, gcp};

const MAX_LOOKUPS_PER_ROUND: usize = 8;
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(120);

/// The backoff of one repeated lookup: the delay is a quarter of the time since the first attempt.
struct Retry {
    first_attempt_at: Instant,
    due_at: Instant,
}

impl Retry {
    fn new() -> Self {
        Self { first_attempt_at: Instant::now(), due_at: Instant::now() }
    }

    /// Schedules the next attempt, and returns the delay until then.
    fn postpone(&mut self) -> Duration {
        let delay = (self.first_attempt_at.elapsed() / 4).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        self.due_at = Instant::now() + delay;
        delay
    }
}

pub struct InstanceLookup {
    /// The configured clouds. Once `identify` has succeeded, the first is the one in which this machine runs.
    clouds: Vec<Box<dyn InstanceApi>>,
    api: Option<Api>,
    /// The backoff for finding this machine's own instance, which must succeed before any other lookup.
    own_retry: Retry,
    is_own_instance_confirmed: bool,
    /// The instances that are looked up repeatedly, until they are terminated or no longer wanted.
    pending: BTreeMap<Instance, Retry>,
    pub seen: InstancesSeen,
}

impl InstanceLookup {
    pub fn new(clouds: &[CloudSettings]) -> Self {
        let client = |cloud: &CloudSettings| -> Option<Box<dyn InstanceApi>> {
            match cloud.kind {
                CloudKind::Aws => Some(Box::new(aws::Aws::new(cloud.clone()))),
                CloudKind::Gcp => Some(Box::new(gcp::Gcp::new(cloud.clone()))),
                CloudKind::Azure => Some(Box::new(azure::Azure::new(cloud.clone()))),
                CloudKind::Hetzner | CloudKind::OpenStack | CloudKind::DigitalOcean => None,
            }
        };
        Self {
            clouds: clouds.iter().filter(|cloud| cloud.looks_up_instances()).filter_map(client).collect(),
            api: None,
            own_retry: Retry::new(),
            is_own_instance_confirmed: false,
            pending: BTreeMap::new(),
            seen: InstancesSeen::default(),
        }
    }

    /// Looks up the `wanted` instances that are due. Returns the pause until the next round; `None` if none is pending.
    pub async fn run_round(&mut self, wanted: &BTreeSet<Instance>) -> Option<Duration> {
        match self.look_up_due_instances(wanted).await {
            Ok(()) if self.pending.is_empty() => None,
            Ok(()) => Some(ROUND_INTERVAL),
            Err(failure) => {
                self.seen.failure = Some(failure.cause);
                let requested_pause = failure.retry_after.unwrap_or_default().min(MAX_REQUESTED_PAUSE);
                // Each pending instance has its own backoff, so only a failure to find this machine slows the rounds.
                let pause =
                    if self.is_own_instance_confirmed { ROUND_INTERVAL } else { self.own_retry.postpone() };
                Some(pause.max(requested_pause))
            }
        }
    }

    async fn look_up_due_instances(&mut self, wanted: &BTreeSet<Instance>) -> Result<(), Failure> {
        let api = self.connect()?;
        let own = self.confirm_own_instance(&api).await?;

        self.seen.retain(|instance| wanted.contains(instance), clock::now());
        self.pending.retain(|instance, _| wanted.contains(instance));
        for instance in wanted {
            // An instance of another account or region (its scope) would wrongly seem to be gone.
            if instance.scope() == own.scope() && !self.seen.is_terminated(instance) {
                self.pending.entry(instance.clone()).or_insert_with(Retry::new);
            }
        }

        for _ in 0..MAX_LOOKUPS_PER_ROUND {
            let due = self.pending.iter_mut().filter(|(_, retry)| retry.due_at <= Instant::now());
            let Some((instance, retry)) = due.min_by_key(|(_, retry)| retry.due_at) else { break };
            let instance = instance.clone();
            retry.postpone();

            let status = self.clouds[0].look_up(&api, instance.id()).await?;
            self.seen.record(instance.clone(), status, clock::now());
            if self.seen.is_terminated(&instance) {
                self.pending.remove(&instance);
            }
            self.seen.failure = None;
        }
        Ok(())
    }

    fn connect(&mut self) -> Result<Api, Failure> {
        if let Some(api) = &self.api {
            return Ok(api.clone());
        }
        let web = Arc::new(Web::new().map_err(Failure::new)?);
        Ok(self.api.insert(Api { web }).clone())
    }

    /// Returns this machine's instance once the API has found it. An API that cannot find it, as in a wrong
    /// region, would report every other machine as gone too.
    async fn confirm_own_instance(&mut self, api: &Api) -> Result<Instance, Failure> {
        let own = self.identify(api).await?;
        if !self.is_own_instance_confirmed {
            if self.clouds[0].look_up(api, own.id()).await? != InstanceStatus::Exists {
                return Err(Failure::new(format!(
                    "the cloud's API does not know this machine, {}",
                    own.id()
                )));
            }
            self.is_own_instance_confirmed = true;
            self.seen.failure = None;
        }
        Ok(own)
    }

    /// Identifies this machine through the metadata service alone, so that its ID is known even while the API is
    /// throttled.
    async fn identify(&mut self, api: &Api) -> Result<Instance, Failure> {
        if let Some(own) = &self.seen.own {
            return Ok(own.clone());
        }

        if self.clouds.is_empty() {
            return Err(Failure::new("no cloud is configured"));
        }
        // Each attempt tries another cloud. The one that answers stays at the front.
        self.clouds.rotate_right(1);
        let own = self.clouds[0].identify(api).await?;
        self.seen.own = Some(own.clone());
        Ok(own)
    }
}
