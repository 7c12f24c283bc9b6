//! Node 2 has a leftover. Node 3 is being tested, and has yet to reboot.

use muster_core::decide::Readings;
use muster_core::gossip::PodTestClaim;
use muster_core::ledger::Record;
use muster_core::types::labels::POD_TEST;
use muster_kube::CONTROL_PLANE;
use muster_kube::orders::REBOOT;
use muster_policies::leftovers::LeftoverKind::{self, RebootOrder, RepairSecret, TestAnswer, TestPod};
use muster_requests::leftovers::{find_leftovers, remove_leftover};
use muster_sys::edge::http::HttpResponse;
use serde_json::{Value, json};

use muster_daemon::engine::testing::Need::{Answers, Lease};
use muster_daemon::engine::testing::{
    Expected, Idle, Machine, Outside, Request, Story, claims_of, reply, survives_every_fault,
};

const NODE: &str = "/api/v1/nodes/node2";
const POD: &str = "/api/v1/namespaces/kube-system/pods/muster-test-node2";
const SECRET: &str = "/api/v1/namespaces/kube-system/secrets/muster-repair-node2";
const BUSY_NODE: &str = "/api/v1/nodes/node3";
const BUSY_POD: &str = "/api/v1/namespaces/kube-system/pods/muster-test-node3";
const USERS_POD: &str = "/api/v1/namespaces/kube-system/pods/muster-test-mine";

struct World(LeftoverKind);

fn build_node(annotations: Value) -> Value {
    json!({
        "metadata": { "labels": { CONTROL_PLANE: "true" }, "annotations": annotations },
        "status": { "nodeInfo": { "bootID": "second" } },
    })
}

fn count_annotations(outside: &Outside, node: &str) -> usize {
    outside.api.get(node)["metadata"]["annotations"].as_object().unwrap().len()
}

impl Story for World {
    type Driver = super::LeftoverDriver;
    const STEPS: &[Expected] = &[Expected::new("Leftover", &[Lease, Answers])];

    fn list() -> Vec<Self> {
        [TestPod, TestAnswer, RebootOrder, RepairSecret].map(Self).into()
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let api = &mut outside.api;
        let marked = json!({ "metadata": { "labels": { POD_TEST: "1" } } });
        api.put(BUSY_NODE, build_node(json!({ POD_TEST: "{}", REBOOT: "second" })));
        api.put(BUSY_POD, marked.clone());
        api.put(USERS_POD, json!({}));
        api.put(NODE, build_node(json!({})));

        match self.0 {
            TestPod => api.put(POD, marked),
            TestAnswer => api.put(NODE, build_node(json!({ POD_TEST: "{}" }))),
            RebootOrder => api.put(NODE, build_node(json!({ REBOOT: "first" }))),
            RepairSecret => api.put(SECRET, json!({})),
        }
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        let busy = claims_of(readings).find(|claim| claim.name == "node3").unwrap();
        busy.restart.pod_test = Some(PodTestClaim { since: 1, image: "pause".into(), failure: None }.into());
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        !outside.api.has(POD) && !outside.api.has(SECRET) && count_annotations(outside, NODE) == 0
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        outside.api.has(BUSY_POD) && outside.api.has(USERS_POD) && count_annotations(outside, BUSY_NODE) == 2
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn an_order_that_was_given_after_the_reading_stays() {
    let machine = Machine::new(World(RebootOrder));
    let found = machine.call_api(async |api| find_leftovers(api).await.unwrap());
    let spent = found.iter().find(|leftover| leftover.kind == RebootOrder).unwrap();
    machine.with_story(|_, outside| outside.api.merge(NODE, &build_node(json!({ REBOOT: "second" }))));

    machine.call_api(async |api| remove_leftover(api, spent).await.unwrap());
    assert_eq!(machine.with_story(|_, outside| count_annotations(outside, NODE)), 1);
}

#[test]
fn only_a_secret_that_cannot_be_decrypted_is_passed_over() {
    let find = |world: Idle| Machine::new(world).call_api(async |api| find_leftovers(api).await.ok());
    fn fail_secret(outside: &mut Outside, request: &Request, status: u16) -> Option<HttpResponse> {
        outside.api.put(NODE, build_node(json!({})));
        (request.uri().path() == SECRET).then(|| reply(status, "{}"))
    }

    assert_eq!(find(Idle(|outside, request| fail_secret(outside, request, 500))), Some(Vec::new()));
    assert_eq!(find(Idle(|outside, request| fail_secret(outside, request, 503))), None);
}

#[test]
fn an_order_stays_while_the_boot_of_its_machine_is_unknown() {
    let machine = Machine::new(Idle(|_, _| None));
    let node = json!({ "metadata": { "annotations": { REBOOT: "first" } } });
    machine.with_story(|_, outside| outside.api.put(NODE, node));

    assert_eq!(machine.call_api(async |api| find_leftovers(api).await.unwrap()), []);
}
