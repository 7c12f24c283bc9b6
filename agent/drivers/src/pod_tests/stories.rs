//! k3s has just started on this server.

use muster_core::config::Settings;
use muster_core::decide::{Observed, Readings};
use muster_core::feature::PodResult;
use muster_core::gossip::{Claim, PodTestClaim};
use muster_core::ledger::Record;
use muster_core::types::labels::POD_TEST;
use muster_policies::pod_tests::{PodAnswer, PodTests};
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, OwnFact, Request, Story, TICK, claims_of, peers_act, reply,
    survives_every_fault,
};

const POD: &str = "/api/v1/namespaces/kube-system/pods/muster-test-node1";

#[derive(Default)]
struct World {
    /// Whether the first pod comes before the network plugin, and the kubelet never tries it again.
    is_network_late: bool,
    pods_created: usize,
    has_run_pod: bool,
    has_passed: bool,
}

impl World {
    fn is_pod_stuck(&self) -> bool {
        self.is_network_late && self.pods_created == 1
    }
}

impl Story for World {
    type Driver = super::PodTestDriver;
    const STEPS: &[Expected] = &[Expected::new("Assignment", &[Own("runtime")]).also_in_pause()];
    const FACTS: &[OwnFact] = &[
        OwnFact {
            name: "runtime",
            make_unknown: |readings| readings.features.get_mut::<PodTests>().reading.runtime = None,
        },
        OwnFact {
            name: "answer",
            make_unknown: |readings| readings.features.get_mut::<PodTests>().reading.answer = None,
        },
    ];
    /// The last clean-up finds the pod deleted already.
    const BEST_EFFORT: &[&str] = &["DELETE /api/v1/namespaces/kube-system/pods/muster-test-node1 #2"];

    fn list() -> Vec<Self> {
        vec![Self::default()]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.write(outside.paths.data_dir.join("agent/etc/containerd/config.toml"), "sandbox = 'pause'\n");
    }

    /// The probes of the network need sockets, so only the lab runs them.
    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        settings.k3s.flannel_backend = "none".to_owned();
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        let path = request.uri().path();
        if request.method() == "POST" && path.ends_with("/pods") {
            self.pods_created += 1;
        }
        if path.ends_with("/kube-system/events") && self.is_pod_stuck() {
            let metadata =
                json!({ "name": "a", "namespace": "kube-system", "uid": "a", "resourceVersion": "1" });
            let event = json!({ "metadata": metadata, "reason": "FailedCreatePodSandBox" });
            return Some(reply(200, json!({ "items": [event] })));
        }
        path.ends_with("/proxy/healthz").then(|| reply(200, "ok"))
    }

    fn pass_time(&mut self, outside: &mut Outside, _: &Claim, seen: &Observed) {
        self.has_passed = seen.condition.pods == PodResult::Passed;
        let does_kubelet_act = if self.is_network_late { !self.is_pod_stuck() } else { peers_act(seen) };
        if does_kubelet_act && outside.api.has(POD) {
            let status =
                json!({ "podIP": "10.42.0.5", "containerStatuses": [{ "state": { "running": {} } }] });
            outside.api.merge(POD, &json!({ "spec": { "nodeName": "node1" }, "status": status }));
            self.has_run_pod = true;
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        self.has_passed && !outside.api.has(POD)
    }

    /// A machine has one test pod at most, and passes only if that has run.
    fn is_safe(&self, outside: &Outside) -> bool {
        outside.api.list("/api/v1/pods").len() <= 1 && (self.has_run_pod || !self.has_passed)
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn a_pod_that_came_before_the_network_is_replaced_within_seconds() {
    let mut machine = Machine::new(World { is_network_late: true, ..World::default() });
    let began = machine.scene().now;
    machine.run_until("the test has passed", Machine::is_at_goal);

    assert_eq!(machine.with_story(|story, _| story.pods_created), 2);
    assert!((machine.scene().now - began).as_secs() <= 20);
}

const OTHERS_POD: &str = "/api/v1/namespaces/kube-system/pods/muster-test-node4";
const OTHERS_NODE: &str = "/api/v1/nodes/node4";

/// The agent node 4 asks for a test, and its pod never starts.
struct StuckAgent {
    asks: bool,
    is_api_down: bool,
}

impl Story for StuckAgent {
    type Driver = super::PodTestDriver;
    const STEPS: &[Expected] = &[];

    fn list() -> Vec<Self> {
        Vec::new()
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        // Node 1 is the only server that is left to run the test.
        for other in claims_of(readings) {
            other.role = muster_core::gossip::Role::Agent;
        }
        let agent = claims_of(readings).last().unwrap();
        agent.name = "node4".into();
        agent.restart.pod_test =
            self.asks.then(|| PodTestClaim { since: 1, image: "pause".into(), failure: None }.into());
    }

    fn answer(&mut self, _: &mut Outside, _: &Request) -> Option<HttpResponse> {
        self.is_api_down.then(|| reply(503, "no leader"))
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        true
    }

    fn is_safe(&self, _: &Outside) -> bool {
        true
    }
}

fn begin_test(node: serde_json::Value) -> Machine<StuckAgent> {
    let machine = Machine::new(StuckAgent { asks: true, is_api_down: false });
    machine.with_story(|_, outside| outside.api.put(OTHERS_NODE, node));
    machine
}

fn read_answer(machine: &Machine<StuckAgent>) -> Option<PodResult> {
    let text = machine
        .with_story(|_, outside| outside.api.get(OTHERS_NODE)["metadata"]["annotations"][POD_TEST].clone());
    Some(serde_json::from_str::<PodAnswer>(text.as_str()?).unwrap().result)
}

fn count_seconds_until(
    machine: &mut Machine<StuckAgent>,
    condition: impl Fn(&Machine<StuckAgent>) -> bool,
) -> u64 {
    let mut seconds = 0;
    machine.run_until("the condition holds", |machine| {
        seconds += TICK.as_secs();
        condition(machine)
    });
    seconds
}

#[test]
fn an_obstacle_fails_the_test_sooner_than_a_wait_and_a_withdrawn_request_leaves_nothing() {
    let taint = json!({ "key": "node.kubernetes.io/disk-pressure", "effect": "NoSchedule" });
    for (node, seconds, cause) in [
        (json!({ "spec": { "taints": [taint] } }), 40..=55, "disk-pressure"),
        (json!({}), 75..=90, "has not placed"),
    ] {
        let mut machine = begin_test(node);
        let took = count_seconds_until(&mut machine, |machine| read_answer(machine).is_some());
        assert!(seconds.contains(&took), "{took} s");
        assert!(matches!(read_answer(&machine), Some(PodResult::Failed(found)) if found.contains(cause)));
        for _ in 0..4 {
            machine.tick();
        }
        assert_eq!(machine.effects().iter().filter(|call| call.starts_with("PATCH ")).count(), 1);

        machine.with_story(|agent, _| agent.asks = false);
        machine.run_until("the answer is gone", |machine| read_answer(machine).is_none());
        assert!(!machine.with_story(|_, outside| outside.api.has(OTHERS_POD)));
    }
}

#[test]
fn a_pod_is_replaced_after_two_minutes_and_a_test_without_the_api_ends_after_forty_seconds() {
    let mut machine = begin_test(json!({}));
    let took = count_seconds_until(&mut machine, |machine| {
        machine.effects().contains(&format!("DELETE {OTHERS_POD}"))
    });
    assert!((120..=135).contains(&took), "{took} s");

    machine.with_story(|agent, _| agent.is_api_down = true);
    let took =
        count_seconds_until(&mut machine, |machine| machine.shows("the pod test of node4 could not run"));
    assert!((35..=60).contains(&took), "{took} s");
}
