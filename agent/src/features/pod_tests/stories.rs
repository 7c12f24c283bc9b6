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
    Expected, Outside, OwnFact, Request, Story, peers_act, reply, survives_every_fault,
};

const POD: &str = "/api/v1/namespaces/kube-system/pods/muster-test-node1";

#[derive(Default)]
struct World {
    has_run_pod: bool,
    has_passed: bool,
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
        request.uri().path().ends_with("/proxy/healthz").then(|| reply(200, "ok"))
    }

    fn pass_time(&mut self, outside: &mut Outside, _: &Claim, seen: &Observed) {
        self.has_passed = seen.condition.pods == PodResult::Passed;
        if peers_act(seen) && outside.api.has(POD) {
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
