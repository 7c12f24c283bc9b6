//! A group waits for this machine's end. It keeps waiting for another tool afterwards.

use muster_core::config::Settings;
use muster_core::config::discovery::{CloudKind, CloudSettings};
use muster_core::config::testing::cloud;
use muster_core::decide::Readings;
use muster_core::decide::group::Consent;
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, OwnFact, Request, Story, reply, survives_every_fault,
};

const MOCK: &str = "http://cloud.invalid";
const COMPLETION: &str = "LifecycleHookName=muster-terminate&InstanceId=i-1&LifecycleActionResult=CONTINUE";
const APPROVAL: &str = r#"{"StartRequests":[{"EventId":"own"}]}"#;
const DENIAL: &str = "<ErrorResponse><Error><Code>AccessDenied</Code></Error></ErrorResponse>";

struct World {
    due: Option<Consent>,
    /// The end of the request that the cloud waits for.
    awaited: &'static str,
    received: Vec<String>,
    has_permission: bool,
}

impl Story for World {
    type Driver = super::ConsentDriver;
    const STEPS: &[Expected] = &[Expected::new("GiveConsent", &[Own("group")]).also_in_pause()];
    const FACTS: &[OwnFact] =
        &[OwnFact { name: "group", make_unknown: |readings| readings.discovery.group.due_consent = None }];

    fn list() -> Vec<Self> {
        let hook = Consent::CompleteHooks {
            group: "web".into(),
            hooks: vec!["muster-terminate"],
            target: "Terminated".into(),
        };
        let event = Consent::ApproveEvent { id: "own".into() };
        let begin =
            |(due, awaited)| Self { due: Some(due), awaited, received: Vec::new(), has_permission: true };
        [(hook, COMPLETION), (event, APPROVAL)].map(begin).into()
    }

    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        let at_mock = |kind| CloudSettings {
            kind,
            endpoint: Some(MOCK.into()),
            metadata: Some(MOCK.into()),
            ..cloud()
        };
        settings.discovery.clouds = [CloudKind::Aws, CloudKind::Azure].map(at_mock).into();
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        readings.discovery.group.due_consent.clone_from(&self.due);
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        if request.uri().host() != Some("cloud.invalid") {
            return None;
        }
        if request.method() == "POST" {
            if !self.has_permission {
                return Some(reply(403, DENIAL));
            }
            self.received.push(String::from_utf8_lossy(request.body()).into_owned());
        }

        let identity =
            json!({ "instanceId": "i-1", "region": "eu-west-1", "availabilityZone": "eu-west-1a" });
        let key = json!({ "AccessKeyId": "id", "SecretAccessKey": "secret", "Token": "session" });
        Some(match request.uri().path() {
            "/latest/dynamic/instance-identity/document" => reply(200, identity),
            "/latest/meta-data/iam/security-credentials/word" => reply(200, key),
            _ => reply(200, "word"),
        })
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        !self.received.is_empty()
    }

    fn is_safe(&self, _: &Outside) -> bool {
        self.received.iter().all(|body| body.ends_with(self.awaited))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn a_consent_is_given_once_for_each_wait() {
    let mut machine = Machine::new(World::list().remove(0));
    let mut play = |due: Option<Consent>| {
        machine.with_story(|world, _| world.due = due);
        for _ in 0..10 {
            machine.tick();
        }
        machine.with_story(|world, _| world.received.len())
    };

    let due = World::list().remove(0).due;
    assert_eq!([due.clone(), None, due].map(&mut play), [1, 1, 2]);
}

#[test]
fn a_missing_permission_is_named_until_it_is_granted() {
    let mut machine = Machine::new(World::list().remove(0));
    let mut play = |has_permission: bool| {
        machine.with_story(|world, _| world.has_permission = has_permission);
        for _ in 0..30 {
            machine.tick();
        }
        ["autoscaling:CompleteLifecycleAction", "discovery.md#least-privilege"]
            .map(|text| machine.shows(text))
    };

    assert_eq!(play(false), [true, true]);
    assert_eq!(play(true), [false, false]);
}
