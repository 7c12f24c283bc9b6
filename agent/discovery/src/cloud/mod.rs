//! Small clients for the documented APIs of clouds. This file has the shared parts: when to send requests,
//! and which facts stay valid while they fail. `machines.rs` remembers which machine had which address, to
//! recognise dead machines.
//!
//! Every lookup asks the metadata service, which needs no permission, for this machine's zone and termination
//! notice. The list of peers comes from an API that needs permission. The list is requested less often, and not
//! during a pause that the API has asked for. Discovery is "settled" while enough peers are live.

mod api;
mod aws;
mod azure;
mod credentials;
mod digitalocean;
mod gcp;
mod hetzner;
mod instances;
mod lifecycle;
mod machines;
mod openstack;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use muster_core::config::Settings;
use muster_core::config::discovery::{CloudKind, CloudSettings, InstanceFilter};
use muster_core::decide::group::{Answers, Consent, GroupFailure, GroupSeen};
use muster_core::discovery::pace::Pace;
use muster_sys::edge::http::web::Web;
use tokio::time::{Instant, timeout, timeout_at};

use self::api::{
    Api, CachedToken, CloudRequest, MAX_PAGES, METADATA_URL, base_url, bearer, error_text, ip_at,
    is_host_part, items_at, next_page, read_json, read_secret_file, read_text, require_json, require_success,
    text_at, too_many_pages,
};
use self::machines::Machines;
use super::{Facts, Failure, Found, LookupContext, MAX_PER_SOURCE, Origin, Source, SourceKind};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(25);
const METADATA_TIMEOUT: Duration = Duration::from_secs(8);
/// How long after the start of a lookup the list must be complete.
const LIST_DEADLINE: Duration = LOOKUP_TIMEOUT.saturating_sub(Duration::from_secs(2));
/// The same for the checks that follow the list, which ask whether the machines that it lacks still exist.
const MISSING_CHECKS_DEADLINE: Duration = LOOKUP_TIMEOUT.saturating_sub(Duration::from_secs(1));
/// Those checks delay the result of the list, so they never get more time than this.
const MISSING_CHECKS_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two list requests once enough peers are live. Before that, the pause starts at `FIRST_PAUSE`
/// and doubles up to `LONGEST_PAUSE`.
const SETTLED_PAUSE: Duration = Duration::from_secs(60);
/// The same for Hetzner and DigitalOcean, which limit the requests per hour of the whole project, including
/// those for volumes and load balancers.
const SETTLED_PAUSE_WITH_QUOTA: Duration = Duration::from_secs(15 * 60);
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A list that is due within this time is requested now, because jitter makes lookups come up to a fifth early.
const EARLY_LOOKUP_MARGIN: Duration = Duration::from_secs(5);
const MAX_REQUESTED_PAUSE: Duration = Duration::from_secs(600);
/// How long an earlier answer stays valid while new requests fail.
const ANSWER_LIFETIME: Duration = Duration::from_secs(60 * 60);

pub use self::credentials::fetch_store_access;
pub use self::instances::InstanceLookup;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InstanceState {
    /// The machine is running or starting.
    Running,
    /// The machine no longer exists. Its id is never used again.
    Gone,
    /// Stopped, or in another state that may change.
    Other,
}

#[derive(Debug, Clone)]
struct CloudMachine {
    id: String,
    ips: Vec<IpAddr>,
    state: InstanceState,
}

/// This machine's facts from the metadata service.
#[derive(Debug, Clone)]
struct OwnInstance {
    zone: Option<String>,
    /// The notice that this machine will be taken away, if there is one. After a failure it is unknown.
    termination_notice: Result<Option<String>, Failure>,
}

impl OwnInstance {
    fn without_notice(zone: Option<String>) -> Self {
        Self { zone, termination_notice: Ok(None) }
    }
}

#[derive(Debug, Clone)]
struct Listing {
    machines: Vec<CloudMachine>,
    /// The maximum size of the autoscaling group, if there is one. After a failure it is unknown.
    group_max: Result<Option<u32>, Failure>,
}

impl Listing {
    fn new() -> Self {
        Self { machines: Vec::new(), group_max: Ok(None) }
    }
}

/// One cloud's API.
#[async_trait]
trait Provider: Send {
    /// This machine's provider ID, from the metadata service. It is called before `watch_group`, and a cloud whose
    /// metadata names the scaling group remembers the group here.
    async fn read_provider_id(&mut self, api: &Api) -> Result<String, Failure>;
    /// Reads whether this machine's scaling group is waiting for it to join or leave, in clouds that support that.
    async fn watch_group(&mut self, _: &Api, _: Answers, _now: Instant) -> Result<GroupSeen, Failure> {
        Ok(GroupSeen::default())
    }
    /// Tells the scaling group to go on with a launch or termination. False if the consent is for another cloud.
    async fn give_consent(&mut self, _: &Api, _: &Consent) -> Result<bool, GroupFailure> {
        Ok(false)
    }
    async fn own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure>;
    /// Lists all matching machines.
    async fn list(&mut self, api: &Api) -> Result<Listing, Failure>;
    /// Whether the machine of this id, which is no longer listed, no longer exists.
    async fn is_gone(&mut self, api: &Api, id: &str) -> Result<bool, Failure>;
}

/// A fact that may change. A failed request neither sets nor clears it.
struct CachedFact<T>(Option<(T, Instant)>);

impl<T: Clone> CachedFact<T> {
    fn update(&mut self, answer: Result<Option<T>, Failure>) -> Result<(), Failure> {
        self.0 = answer?.map(|value| (value, Instant::now()));
        Ok(())
    }

    fn current(&self) -> Option<T> {
        self.0.as_ref().filter(|(_, at)| at.elapsed() <= ANSWER_LIFETIME).map(|(value, _)| value.clone())
    }
}

pub struct Cloud {
    settings: CloudSettings,
    port: u16,
    api: Result<Api, Failure>,
    provider: Box<dyn Provider>,
    zone: Option<String>,
    termination_notice: CachedFact<String>,
    group_max: CachedFact<u32>,
    machines: Machines,
    list_state: ListState,
}

/// The state of the last list request.
#[derive(Default)]
struct ListState {
    requested_at: Option<Instant>,
    /// How many lists were requested since the last time that enough peers were live. It sets the backoff.
    backoff_steps: u32,
    /// The end of the pause that the API requested.
    paused_until: Option<Instant>,
    last_error: Option<String>,
    note: Option<String>,
}

impl ListState {
    /// Whether the API's requested pause is over, and `pause` has passed since the last request.
    fn is_due(&self, now: Instant, pause: Duration) -> bool {
        self.paused_until.is_none_or(|until| now >= until)
            && self.requested_at.is_none_or(|at| now + EARLY_LOOKUP_MARGIN >= at + pause)
    }

    fn obey_retry_after(&mut self, failure: &Failure) {
        self.paused_until = failure.retry_after.map(|pause| Instant::now() + pause.min(MAX_REQUESTED_PAUSE));
    }
}

impl Cloud {
    /// A client for each configured cloud. `port` is the gossip port of peers.
    pub fn all(settings: &Settings, port: u16) -> Vec<Self> {
        let web = std::cell::LazyCell::new(|| Web::new().map(Arc::new).map_err(Failure::new));
        let connect = |cloud| Self::new(cloud, port, web.clone());
        settings.discovery.clouds.iter().cloned().map(connect).collect()
    }

    pub(super) fn new(settings: CloudSettings, port: u16, web: Result<Arc<Web>, Failure>) -> Self {
        let provider: Box<dyn Provider> = match settings.kind {
            CloudKind::Aws => Box::new(aws::Aws::new(settings.clone())),
            CloudKind::Gcp => Box::new(gcp::Gcp::new(settings.clone())),
            CloudKind::Azure => Box::new(azure::Azure::new(settings.clone())),
            CloudKind::Hetzner => Box::new(hetzner::Hetzner { settings: settings.clone() }),
            CloudKind::OpenStack => Box::new(openstack::OpenStack::new(settings.clone())),
            CloudKind::DigitalOcean => Box::new(digitalocean::DigitalOcean { settings: settings.clone() }),
        };
        let api = web.map(|web| Api { web });
        let machines = Machines::of(settings.kind.config_name());
        Self {
            settings,
            port,
            api,
            provider,
            zone: None,
            termination_notice: CachedFact(None),
            group_max: CachedFact(None),
            machines,
            list_state: ListState::default(),
        }
    }

    /// The facts that are valid now, even if later requests failed.
    fn facts(&self) -> Facts {
        Facts {
            zone: self.zone.clone(),
            group_max: self.group_max.current(),
            addresses_in_use: self.machines.addresses_in_use.clone(),
            terminated: self.machines.dead_addresses.clone(),
            termination_notice: self.termination_notice.current(),
        }
    }

    async fn read_own_instance(&mut self, api: &Api) -> Result<OwnInstance, Failure> {
        let answer = timeout(METADATA_TIMEOUT, self.provider.own_instance(api)).await;
        answer.unwrap_or_else(|_| {
            Err(Failure::new(format!("metadata: no answer within {} s", METADATA_TIMEOUT.as_secs())))
        })
    }

    fn pause_between_lists(&self, is_settled: bool) -> Duration {
        if !is_settled {
            let factor = 2_u32.saturating_pow(self.list_state.backoff_steps);
            return FIRST_PAUSE.saturating_mul(factor).min(LONGEST_PAUSE);
        }
        let has_hourly_quota = matches!(self.settings.kind, CloudKind::Hetzner | CloudKind::DigitalOcean);
        if has_hourly_quota { SETTLED_PAUSE_WITH_QUOTA } else { SETTLED_PAUSE }
    }

    /// Requests the list if it is due, and records the outcome in `list_state`. `None` if it is not due, or fails.
    async fn list_if_due(&mut self, api: &Api, began: Instant, is_settled: bool) -> Option<Vec<SocketAddr>> {
        if is_settled {
            self.list_state.backoff_steps = 0;
        }
        if !self.list_state.is_due(began, self.pause_between_lists(is_settled)) {
            return None;
        }

        self.list_state.requested_at = Some(began);
        self.list_state.backoff_steps = self.list_state.backoff_steps.saturating_add(1);
        self.list_state.paused_until = None;
        match self.list(api, began).await {
            Ok(addresses) => {
                self.list_state.last_error = None;
                Some(addresses)
            }
            Err(failure) => {
                self.list_state.obey_retry_after(&failure);
                self.list_state.last_error = Some(failure.cause);
                None
            }
        }
    }

    /// Requests the list, then checks the machines that are missing from it. `began` is the start of the lookup.
    async fn list(&mut self, api: &Api, began: Instant) -> Result<Vec<SocketAddr>, Failure> {
        let Ok(answer) = timeout_at(began + LIST_DEADLINE, self.provider.list(api)).await else {
            return Err(Failure::new("the list did not come to its end in time"));
        };
        let listing = answer?;
        self.list_state.note = None;
        if let Err(failure) = self.group_max.update(listing.group_max) {
            self.list_state.obey_retry_after(&failure);
            self.list_state.note =
                Some(format!("the largest size of the group is not known: {}", failure.cause));
        }
        let running = self.machines.update(&listing.machines);

        let deadline = (Instant::now() + MISSING_CHECKS_TIMEOUT).min(began + MISSING_CHECKS_DEADLINE);
        for id in self.machines.next_missing_ids(&listing.machines) {
            match timeout_at(deadline, self.provider.is_gone(api, &id)).await {
                Ok(Ok(gone)) => self.machines.forget_missing(&id, gone),
                // A failed request proves nothing. It is repeated after the others.
                Ok(Err(_)) => {}
                Err(_timed_out) => break,
            }
        }
        let addresses = running.into_iter().map(|ip| SocketAddr::new(ip, self.port));
        Ok(addresses.take(MAX_PER_SOURCE).collect())
    }
}

#[async_trait]
impl Source for Cloud {
    fn kind(&self) -> SourceKind {
        // The pause between lookups stays short, because a termination notice may come only 30 s ahead. `ListState`
        // limits the calls to the API separately.
        let longest = Duration::from_secs(10);
        let pace = Pace {
            timeout: LOOKUP_TIMEOUT,
            first_pause: Duration::from_secs(2),
            longest_pause: longest,
            settled_pause: longest,
        };
        SourceKind { name: self.settings.kind.config_name(), origin: Origin::Cloud, pace }
    }

    async fn lookup(&mut self, context: &LookupContext) -> Result<Found, Failure> {
        let api = self.api.clone().map_err(|cause| Failure::new(format!("no web client: {cause}")))?;
        let began = Instant::now();
        let is_settled = *context.has_enough_peers.borrow();
        let is_metadata_only = self.settings.find == InstanceFilter::Metadata;

        let own_instance = self.read_own_instance(&api).await;
        let metadata_note = match own_instance {
            Ok(own_instance) => {
                self.zone = own_instance.zone.or(self.zone.take());
                // The request for the termination notice can fail separately.
                let notice_failure = self.termination_notice.update(own_instance.termination_notice).err();
                notice_failure.map(|failure| failure.cause)
            }
            Err(failure) if is_metadata_only => {
                return Err(Failure { facts: Some(Box::new(self.facts())), ..failure });
            }
            // The list of peers may work all the same.
            Err(failure) => Some(failure.cause),
        };
        if is_metadata_only {
            return Ok(Found { facts: self.facts(), note: metadata_note, ..Found::default() });
        }

        let addresses = self.list_if_due(&api, began, is_settled).await;
        // The error stands until a list succeeds. It does not pass on the pause that the API has requested, because
        // the metadata service must still be polled: a termination notice may come at any time.
        if let Some(cause) = &self.list_state.last_error {
            return Err(Failure { facts: Some(Box::new(self.facts())), ..Failure::new(cause) });
        }
        let notes = [self.list_state.note.clone(), metadata_note];
        let notes: Vec<String> = notes.into_iter().flatten().collect();
        let note = (!notes.is_empty()).then(|| notes.join("; "));
        // If no list was due, the answer is partial, so that the caller keeps the addresses of the last list.
        let is_partial = addresses.is_none();
        let addresses = addresses.unwrap_or_default();
        Ok(Found { addresses, facts: self.facts(), note, is_partial, ..Found::default() })
    }
}
