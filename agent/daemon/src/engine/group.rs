//! Watches this machine's autoscaling group, extends its lifecycle hooks, and answers `GET /arrived`, which tells
//! the group that a new machine is ready. `Answers` is what this machine tells its group, such as that it has arrived.
//! Completing a hook is called consent, and the feature `consent` does it.
//!
//! It also writes this machine's provider ID for k3s, and holds the state of the settings and neighbour checks.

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
use super::settings_check::SettingsChecker;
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
    pub(super) settings_check: SettingsChecker,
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
            settings_check: SettingsChecker::new(wake),
            neighbours: NeighbourCheck::default(),
        }
    }

    pub(super) fn read(&self, now: Instant) -> GroupSeen {
        let seen = self.link.get(now).group;
        GroupSeen {
            is_new: !self.is_arrival_saved,
            settings_check: self.settings_check.probe.get(now),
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
    use muster_core::decide::decide;
    use muster_core::decide::group::{Consent, Neighbours};
    use muster_core::decide::new_settings::CheckResult;
    use muster_core::decide::testing::{alone, stopped_server, view};
    use muster_core::founding::testing::id;

    use super::*;
    use crate::engine::testing::{put_file, with_engine};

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

    fn passes(group: &Group) -> bool {
        group.probe.answer(&Request::get("/arrived").body(()).unwrap()).unwrap().status() == StatusCode::OK
    }

    #[test]
    fn the_probe_answers_only_a_read_of_its_path() {
        let probe = ArrivalProbe(Arc::default());
        for (method, path, answers) in
            [("HEAD", "/arrived", true), ("POST", "/arrived", false), ("GET", "/", false)]
        {
            let request = Request::builder().method(method).uri(path).body(()).unwrap();
            assert_eq!(probe.answer(&request).is_some(), answers, "{method} {path}");
        }
    }

    #[test]
    fn an_arrival_is_saved_and_a_server_in_an_outage_passes_without_one() {
        with_engine(async |real, serving| {
            let settings = &real.settings;
            let mut in_warm_pool = serving.clone();
            in_warm_pool.discovery.group.in_warm_pool = true;
            let (mut in_outage, _) = stopped_server(settings);
            view(&mut in_outage).peers.clear();

            for (seen, is_passed, is_saved) in [
                (&alone(settings), false, false),
                (&in_warm_pool, false, false),
                (&in_outage, true, false),
                (serving, true, true),
            ] {
                let mut group = Group::new(settings, &id(1), &real.wake);
                group.answer(seen, settings, &decide(seen, settings));
                assert_eq!((passes(&group), !group.read(seen.now).is_new), (is_passed, is_saved));
                assert_eq!(ARRIVED.read(&settings.state_dir) == Known::Yes(id(1)), is_saved);
            }
        });
    }

    #[test]
    fn a_machine_in_a_cloud_awaits_its_metadata_and_reports_its_checks() {
        let mut ours = settings(&[]);
        assert!(!Group::new(&ours, &id(1), &Arc::default()).read(Instant::ZERO).awaits_metadata);

        ours.discovery.clouds = vec![cloud()];
        let mut group = Group::new(&ours, &id(1), &Arc::default());
        group.settings_check.probe.output.publish(CheckResult::Passed);
        group.neighbours.found = Neighbours::Unknown;
        let seen = group.read(Instant::ZERO);
        assert!(seen.awaits_metadata);
        assert_eq!((seen.settings_check, seen.neighbours), (CheckResult::Passed, Neighbours::Unknown));
    }

    #[test]
    fn only_a_member_keeps_a_provider_id_that_its_cloud_has_not_confirmed() {
        with_engine(async |real, _| {
            let (group, paths) = (&real.group, &real.k3s.paths);
            for (confirmed, is_member, text) in [
                (None, true, Some("i-image")),
                (None, false, None),
                (Some("aws:///a/i-1"), false, Some("i-1")),
            ] {
                put_file(provider_id::path(paths), "i-image");
                group
                    .link
                    .output
                    .publish(CloudReading { provider_id: confirmed.map(str::to_owned), group: None });
                group.write_provider_id(paths, is_member).unwrap();
                let found = fs::read_text(&provider_id::path(paths)).unwrap();
                assert_eq!(
                    found.map(|found| text.is_some_and(|text| found.contains(text))),
                    text.map(|_| true)
                );
            }
        });
    }

    #[test]
    fn a_metadata_service_that_fails_is_asked_less_and_less_often() {
        with_engine(async |real, _| {
            let url = Some("http://cloud.invalid".to_owned());
            real.settings.discovery.clouds =
                vec![CloudSettings { endpoint: url.clone(), metadata: url, ..cloud() }];
            let mut link = CloudLink {
                clouds: Cloud::all(&real.settings, real.settings.gossip_port),
                provider_id: None,
                retry_delay: FIRST_RETRY,
                answers: real.group.answers.subscribe(),
            };
            for seconds in [1, 2, 4, 8, 10, 10] {
                assert_eq!(link.read(&real.group.link.output).await.as_secs(), seconds);
            }
        });
    }
}
