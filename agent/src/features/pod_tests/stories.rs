//! k3s has just started on this server.

use muster_core::config::Settings;
use muster_core::decide::Observed;
use muster_core::feature::PodResult;
use muster_core::gossip::Claim;
use muster_core::ledger::Record;
use muster_features::pod_tests::PodTests;
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use crate::engine::testing::Need::Own;
use crate::engine::testing::{
    Expected, Machine, Outside, OwnFact, Request, Story, peers_act, reply, survives_every_fault,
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
            return Some(reply(
                200,
                json!({ "items": [{ "reason": "FailedCreatePodSandBox" }] }).to_string(),
            ));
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
