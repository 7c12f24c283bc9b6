//! Server 3 loses its power, as a server and as an agent see it.

use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::decide::Readings;
use muster_core::decide::testing::address;
use muster_core::founding::testing::id;
use muster_core::gossip::{FailoverClaim, Role};
use muster_core::ledger::{Data, Record};
use muster_core::types::labels::FAST_FAILOVER;
use muster_policies::failover::Failover;
use muster_sys::edge::clock;
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, OwnFact, Request, Story, claims_of, reply, survives_every_fault,
};

const NAMESPACE: &str = "/api/v1/namespaces/kube-system";
const PODS: &str = "/api/v1/namespaces/shop/pods";
const API_SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
const SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices/web-x";

#[derive(Default)]
struct World {
    is_agent: bool,
    /// Whether a firewall drops every probe of server 3.
    is_hidden: bool,
    /// It dies after its first answer to each run of Muster, which acts only on a machine that it has reached.
    is_dead: bool,
    /// Whether server 3 has a pod that an admission policy protects, and an endpoint of the API.
    has_policy: bool,
    closed: Vec<String>,
}

fn is_pod_ready(outside: &Outside, name: &str) -> bool {
    outside.api.get(&format!("{PODS}/{name}"))["status"]["conditions"][0]["status"] == "True"
}

fn is_endpoint_ready(outside: &Outside, index: usize) -> bool {
    outside.api.get(SLICE)["endpoints"][index]["conditions"]["ready"] == true
}

impl Story for World {
    type Driver = super::FailoverDriver;
    const STEPS: &[Expected] = &[
        Expected::new("NoteCreation", &[]).also_in_pause(),
        Expected::new("MarkAsNew", &[]),
        Expected::new("Mark {", &[Own("probes")]),
        Expected::new("Disconnect", &[Own("probes")]),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "probes",
        make_unknown: |readings| readings.features.get_mut::<Failover>().unreachable.clear(),
    }];

    fn list() -> Vec<Self> {
        vec![Self::default(), Self { is_agent: true, ..Self::default() }]
    }

    fn is_effect(call: &str) -> bool {
        !["GET ", "run connect", "run ss --stalled"].iter().any(|reading| call.starts_with(reading))
    }

    fn prepare(&mut self, outside: &mut Outside, record: &mut Record) {
        if self.is_agent {
            record.data = Data::member(Role::Agent, record.certificate.as_ref().unwrap());
        }
        let api = &mut outside.api;
        api.put(
            NAMESPACE,
            json!({ "metadata": { "creationTimestamp": clock::utc(clock::wall_seconds()) + "Z" } }),
        );
        let addresses = json!([{ "type": "InternalIP", "address": address(3) }]);
        api.merge("/api/v1/nodes/node3", &json!({ "status": { "addresses": addresses } }));

        let claim = json!([{ "persistentVolumeClaim": { "claimName": "data" } }]);
        let mut endpoints = Vec::new();
        let mut pods =
            vec![("dead", "node3", json!([])), ("db", "node3", claim), ("well", "node2", json!([]))];
        if self.has_policy {
            pods.push(("a-protected", "node3", json!([])));
            let labels = json!({ "kubernetes.io/service-name": "kubernetes" });
            let servers = json!([{ "addresses": [address(3)] }, { "addresses": [address(2)] }]);
            api.put(API_SLICE, json!({ "metadata": { "labels": labels }, "endpoints": servers }));
        }
        for (name, node, volumes) in pods {
            let pod = json!({
                "metadata": { "uid": name }, "spec": { "nodeName": node, "volumes": volumes },
                "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
            });
            api.put(&format!("{PODS}/{name}"), pod);
            endpoints.push(json!({
                "addresses": ["10.42.0.5"], "nodeName": node, "targetRef": { "uid": name }, "conditions": { "ready": true },
            }));
        }
        let labels = json!({
            "kubernetes.io/service-name": "web",
            "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
        });
        api.put(SLICE, json!({ "metadata": { "labels": labels }, "endpoints": endpoints }));
        api.put("/api/v1/namespaces/shop/services/web", json!({}));
    }

    fn configure(&mut self, _: &Outside, _: &mut Settings) {
        self.is_dead = self.is_hidden;
    }

    fn edit_readings(&mut self, outside: &Outside, readings: &mut Readings) {
        // The first start of k3s takes longer than any fault here.
        if !self.is_agent && !outside.has(outside.paths.state_dir.join(super::CREATOR_FILE)) {
            Arc::make_mut(&mut readings.record).served = false;
        }
        for claim in claims_of(readings) {
            claim.failover = Some(Box::new(FailoverClaim { unreachable: vec![address(3)] }));
        }
        Arc::make_mut(&mut readings.peers).peers.get_mut(&id(3)).unwrap().live = !self.is_dead;
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        request.uri().path().ends_with("/a-protected/status").then(|| reply(403, "denied"))
    }

    fn run_command(&mut self, _: &mut Outside, line: &str) -> Option<String> {
        if line == format!("connect {}", address(3)) {
            let was_dead = std::mem::replace(&mut self.is_dead, true);
            return (!was_dead).then(String::new);
        }
        if let Some(server) = line.strip_prefix("ss --kill ") {
            self.closed.push(server.to_owned());
        }
        // k3s dials it again a few times.
        let is_stalled = line == "ss --stalled" && self.closed.len() < 5;
        Some(if is_stalled { address(3).to_string() } else { String::new() })
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        if self.is_agent {
            return self.closed.len() >= 5;
        }
        !is_endpoint_ready(outside, 0)
            && outside.api.get(NAMESPACE)["metadata"]["annotations"][FAST_FAILOVER] == "true"
    }

    /// A pod is marked before its endpoint, and nothing that lives or has a claim is touched.
    fn is_safe(&self, outside: &Outside) -> bool {
        let is_in_order = is_endpoint_ready(outside, 0) || !is_pod_ready(outside, "dead");
        let is_spared = |(index, name)| is_endpoint_ready(outside, index) && is_pod_ready(outside, name);
        is_in_order
            && [(1, "db"), (2, "well")].into_iter().all(is_spared)
            && self.closed.iter().all(|server| *server == address(3).to_string())
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn the_silence_of_a_machine_that_never_answered_means_nothing() {
    let mut machine = Machine::new(World { is_hidden: true, ..World::default() });
    for _ in 0..20 {
        machine.tick();
    }
    assert_eq!(machine.effects()[1..], [format!("PATCH {NAMESPACE}")]);
}

#[test]
fn a_refused_patch_keeps_only_its_own_pod_in_service() {
    let mut machine = Machine::new(World { has_policy: true, ..World::default() });
    machine.run_until("the other pod is marked", |machine| {
        machine.effects().contains(&format!("PATCH {SLICE}"))
    });

    let effects = machine.effects();
    let first = effects.iter().find(|call| call.contains("endpointslices") || call.contains(PODS));
    assert_eq!(first, Some(&format!("PATCH {API_SLICE}")));
    machine.with_story(|_, outside| assert!(!is_endpoint_ready(outside, 0) && is_endpoint_ready(outside, 3)));
}
