//! Watches this machine's autoscaling group, extends its lifecycle hooks, and answers `GET /arrived`, which tells
//! the group that a new machine is ready. `Answers` is what this machine tells its group, such as that it has arrived.
//! Completing a hook is called consent, and the feature `consent` does it.
//!
//! It also writes this machine's provider ID for k3s, and holds the state of the settings and neighbour checks.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::{Method, Request, Response, StatusCode};
use muster_core::config::Settings;
use muster_core::decide::group::{self, Answers, GroupSeen};
use muster_core::decide::{Observed, Plan};
use muster_core::types::{Instant, Known, NodeId};
use muster_discovery::cloud::Cloud;
use muster_k3s::{Paths, provider_id};
use muster_sys::edge::clock;
use muster_sys::edge::fs::state::{LEARNED_AGAIN, StateFile};
use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::http::serve::{Body, response};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::neighbours::NeighbourCheck;
use super::settings_check::SettingsCheck;
use super::tasks::{Output, Probe, Sensor};

/// The node ID under which this machine has arrived. A file that was copied from another machine does not match.
pub(super) const ARRIVED: StateFile<NodeId> = StateFile::json("arrived.json", LEARNED_AGAIN);

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The backoff after the first failure to read the provider ID. It doubles up to [`POLL_INTERVAL`].
const FIRST_RETRY: Duration = Duration::from_secs(1);

/// The health check for a group's rolling update. It never fails again once it has passed, because a group may
/// replace a machine that fails it.
#[derive(Clone)]
pub(super) struct ArrivalProbe(Arc<AtomicBool>);

impl ArrivalProbe {
    /// `None` if the request is for something else.
    pub(super) fn answer<T>(&self, request: &Request<T>) -> Option<Response<Body>> {
        if request.uri().path() != "/arrived" || !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        Some(if self.0.load(Ordering::Relaxed) {
            response(StatusCode::OK, "arrived\n")
        } else {
            response(StatusCode::SERVICE_UNAVAILABLE, "not arrived\n")
        })
    }
}

pub(super) struct Group {
    pub(super) probe: ArrivalProbe,
    is_arrival_saved: bool,
    has_cloud: bool,
    answers: watch::Sender<Answers>,
    link: Probe<CloudLink>,
    pub(super) settings_check: Probe<SettingsCheck>,
    /// The server that the settings check asks about its password. An instance refresh may replace that server.
    pub(super) password_server: watch::Sender<Option<IpAddr>>,
    pub(super) neighbours: NeighbourCheck,
}

impl Group {
    pub(super) fn new(settings: &Settings, id: &NodeId, wake: &Arc<Notify>) -> Self {
        let has_arrived = match ARRIVED.read(&settings.state_dir) {
            Known::Yes(saved) => saved == *id,
            Known::Absent => false,
            // Only a machine that has arrived has the file.
            Known::Unknown(_) => true,
        };
        Self {
            probe: ArrivalProbe(Arc::new(has_arrived.into())),
            is_arrival_saved: has_arrived,
            has_cloud: !settings.discovery.clouds.is_empty(),
            answers: watch::Sender::default(),
            link: Probe::new(wake),
            settings_check: Probe::new(wake),
            password_server: watch::Sender::default(),
            neighbours: NeighbourCheck::default(),
        }
    }

    pub(super) fn read(&self, now: Instant) -> GroupSeen {
        let seen = self.link.get(now).group;
        GroupSeen {
            is_new: !self.is_arrival_saved,
            settings_check: self.settings_check.get(now),
            neighbours: self.neighbours.found.clone(),
            ..seen.unwrap_or_else(|| GroupSeen { awaits_metadata: self.has_cloud, ..GroupSeen::default() })
        }
    }

    /// Computes this tick's answers to the group, and passes them to the cloud task and to `/arrived`.
    pub(super) fn answer(&mut self, seen: &Observed, settings: &Settings, plan: &Plan) {
        let answers = group::answer(seen, settings, plan);
        self.publish(answers);
        self.link.run_if(self.has_cloud, || CloudLink {
            clouds: Cloud::all(settings, settings.gossip_port),
            provider_id: None,
            retry_delay: FIRST_RETRY,
            answers: self.answers.subscribe(),
        });

        let has_arrived = answers.has_arrived && !seen.discovery.group.in_warm_pool;
        // An older Muster saved no arrival, and no machine can arrive during an outage. So a server that has served
        // before passes `/arrived` in an outage anyway, or its group might replace it.
        if has_arrived || (seen.record.served && group::is_server_in_outage(seen)) {
            self.probe.0.store(true, Ordering::Relaxed);
        }
        if has_arrived && !self.is_arrival_saved {
            self.is_arrival_saved = ARRIVED.try_write(&settings.state_dir, &seen.node.id);
        }
    }

    fn publish(&self, answers: Answers) {
        let has_changed = self.answers.send_if_modified(|last| std::mem::replace(last, answers) != answers);
        if has_changed {
            self.link.output.amend(CloudReading::withdraw_consent);
        }
    }

    pub(super) fn write_provider_id(&self, paths: &Paths, is_member: bool) -> Result<(), FsError> {
        match self.link.get(clock::now()).provider_id {
            Some(id) => provider_id::write(paths, &id),
            None if is_member => Ok(()),
            // A new machine's file may come from its OS image, with the ID of the machine that the image was made from.
            None => fs::remove(&provider_id::path(paths)),
        }
    }
}

#[derive(Clone, Default, PartialEq)]
struct CloudReading {
    provider_id: Option<String>,
    /// `None` until the metadata service has answered.
    group: Option<GroupSeen>,
}

impl CloudReading {
    /// Drops a pending consent when its facts change or are unknown, because a consent cannot be revoked once sent.
    fn withdraw_consent(&mut self) {
        if let Some(group) = &mut self.group {
            group.due_consent = None;
        }
    }
}

/// The background task that talks to the cloud.
struct CloudLink {
    /// The configured clouds. Once the provider ID is known, the first is the one that runs this machine.
    clouds: Vec<Cloud>,
    provider_id: Option<String>,
    retry_delay: Duration,
    answers: watch::Receiver<Answers>,
}

impl Sensor for CloudLink {
    type Reading = CloudReading;

    async fn read(&mut self, output: &Output<CloudReading>) -> Duration {
        let Some(cloud) = self.clouds.first_mut() else { return POLL_INTERVAL };
        if self.provider_id.is_none() {
            let Ok(id) = cloud.read_provider_id().await else {
                // Try the next cloud. The failure is not reported here, because discovery reports it.
                self.clouds.rotate_left(1);
                let next_delay = POLL_INTERVAL.min(self.retry_delay * 2);
                return std::mem::replace(&mut self.retry_delay, next_delay);
            };
            output.amend(|reading| reading.provider_id = Some(id.clone()));
            self.provider_id = Some(id);
        }

        let answers = *self.answers.borrow_and_update();
        if let Ok(group) = cloud.watch_group(answers, tokio::time::Instant::now()).await {
            output.publish(CloudReading { provider_id: self.provider_id.clone(), group: Some(group) });
        } else {
            output.amend(CloudReading::withdraw_consent);
        }

        match timeout(POLL_INTERVAL, self.answers.changed()).await {
            Ok(Err(_closed)) => POLL_INTERVAL,
            // The answers have changed, or the interval has already passed in this wait.
            Ok(Ok(())) | Err(_) => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::discovery::CloudSettings;
    use muster_core::config::testing::{cloud, settings};
    use muster_core::decide::group::Consent;
    use muster_core::founding::testing::id;

    use super::*;

    fn with_due_consent(settings: &Settings) -> Group {
        let group = Group::new(settings, &id(1), &Arc::default());
        let due_consent = Some(Consent::ApproveEvent { id: "own".into() });
        let seen = GroupSeen { due_consent, ..GroupSeen::default() };
        group.link.output.publish(CloudReading { provider_id: None, group: Some(seen) });
        group
    }

    fn is_consent_due(group: &Group) -> bool {
        group.read(Instant::ZERO).due_consent.is_some()
    }

    #[test]
    fn a_consent_is_withdrawn_when_the_answers_change() {
        let group = with_due_consent(&settings(&[]));

        group.publish(Answers::default());
        assert!(is_consent_due(&group));

        group.publish(Answers { has_arrived: true, ..Answers::default() });
        assert!(!is_consent_due(&group));
    }

    #[tokio::test(start_paused = true)]
    async fn a_consent_is_withdrawn_when_the_metadata_service_fails() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = Some(format!("http://{}", silent.local_addr().unwrap()));
        let mut ours = settings(&[]);
        ours.discovery.clouds = vec![CloudSettings { endpoint: url.clone(), metadata: url, ..cloud() }];
        let group = with_due_consent(&ours);
        let mut link = CloudLink {
            clouds: Cloud::all(&ours, ours.gossip_port),
            provider_id: Some("aws:///eu-west-1a/i-1".into()),
            retry_delay: FIRST_RETRY,
            answers: group.answers.subscribe(),
        };

        link.read(&group.link.output).await;

        assert!(!is_consent_due(&group));
    }

    #[test]
    fn the_probe_passes_after_a_restart_but_not_on_a_copy_of_the_disk() {
        let state = tempfile::tempdir().unwrap();
        let usual = settings(&[]);
        let settings = Settings { state_dir: state.path().to_owned(), ..usual };
        let ask = |machine: u8| {
            let group = Group::new(&settings, &id(machine), &Arc::default());
            group.probe.answer(&Request::get("/arrived").body(()).unwrap()).unwrap().status()
        };
        assert_eq!(ask(1), StatusCode::SERVICE_UNAVAILABLE);

        ARRIVED.write(state.path(), &id(1)).unwrap();
        assert_eq!(ask(1), StatusCode::OK);
        assert_eq!(ask(2), StatusCode::SERVICE_UNAVAILABLE);
    }
}
