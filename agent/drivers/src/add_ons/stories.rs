//! An add-on gets its second pod or shorter pings, has the values of an older Muster, or is given back.

use muster_core::decide::Observed;
use muster_core::gossip::Claim;
use muster_core::ledger::Record;
use muster_core::types::labels::FAST_FAILOVER;
use muster_policies::add_ons::{AddOnStep, AddOns, MARK};
use muster_requests::add_ons::{OLD_TRAEFIK_VALUES, change_add_ons, read_add_ons};
use muster_sys::edge::clock;
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use muster_daemon::engine::testing::Need::{Answers, Lease, Nodes, Own};
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, OwnFact, Request, Story, reply, survives_every_fault,
};

const NAMESPACE: &str = "/api/v1/namespaces/kube-system";
const CHART: &str = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts/traefik";
const OLD_CONFIG: &str = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmchartconfigs/traefik";
const SECRET: &str = "/api/v1/namespaces/kube-system/secrets/muster-traefik-values";

#[derive(PartialEq)]
enum World {
    Doubles,
    MovesValues,
    GivesBack,
    ShortensPings,
    /// A user has taken both add-ons over.
    RemovesStrays,
}

impl World {
    fn name(&self) -> &str {
        if *self == Self::MovesValues { "traefik" } else { "coredns" }
    }

    fn deployment(&self) -> String {
        format!("/apis/apps/v1/namespaces/kube-system/deployments/{}", self.name())
    }

    fn budget(&self) -> String {
        format!("/apis/policy/v1/namespaces/kube-system/poddisruptionbudgets/muster-{}", self.name())
    }
}

fn start_pod(outside: &mut Outside, name: &str, node: &str) {
    let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
    outside
        .api
        .put(&format!("{NAMESPACE}/pods/{name}"), json!({ "spec": { "nodeName": node }, "status": status }));
}

impl Story for World {
    type Driver = super::AddOnDriver;
    const STEPS: &[Expected] = &[
        Expected::new("MarkAsNew", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("AddSecondPod", &[Own("cluster"), Lease, Answers]),
        Expected::new("MoveValues", &[Own("cluster"), Lease, Answers]),
        Expected::new("Move {", &[Own("cluster"), Nodes, Lease, Answers]),
        Expected::new("AddBudget", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("RemoveBudget", &[Own("cluster"), Lease, Answers]).also_in_pause(),
        Expected::new("RemoveStopDelay", &[Own("cluster"), Lease, Answers]),
        Expected::new("SetPings", &[Own("cluster"), Lease, Answers]),
        Expected::new("scales_down: true", &[Own("cluster"), Lease, Answers]),
        // Values that nobody uses change no pod.
        Expected::new("RemoveConfiguration { add_on: Traefik", &[Own("cluster"), Lease, Answers])
            .also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "cluster",
        make_unknown: |readings| readings.features.get_mut::<AddOns>().cluster = None,
    }];

    fn list() -> Vec<Self> {
        vec![Self::Doubles, Self::MovesValues, Self::GivesBack, Self::ShortensPings, Self::RemovesStrays]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let created = if *self == Self::GivesBack { 0 } else { clock::wall_seconds() };
        outside.api.put(NAMESPACE, json!({ "metadata": { "creationTimestamp": clock::utc(created) + "Z" } }));
        let of_k3s = json!({ "annotations": { "objectset.rio.cattle.io/owner-name": self.name() } });
        let mut deployment = json!({ "metadata": of_k3s, "spec": { "replicas": 2 } });
        let mut container = json!({ "name": self.name() });

        match self {
            Self::Doubles => deployment["spec"]["replicas"] = json!(1),
            Self::MovesValues => {
                outside.api.put(CHART, json!({ "metadata": of_k3s }));
                outside
                    .api
                    .put(OLD_CONFIG, json!({ "spec": { "valuesContent": OLD_TRAEFIK_VALUES.concat() } }));
            }
            Self::ShortensPings => {
                outside
                    .api
                    .merge(NAMESPACE, &json!({ "metadata": { "annotations": { FAST_FAILOVER: "true" } } }));
            }
            Self::RemovesStrays => {
                deployment["metadata"] = json!({});
                outside.api.put(CHART, json!({}));
                outside.api.put(SECRET, json!({}));
            }
            Self::GivesBack => {
                deployment["metadata"]["annotations"][MARK] = json!("true");
                container["lifecycle"] = json!({ "preStop": { "sleep": { "seconds": 5 } } });
            }
        }
        deployment["spec"]["template"]["spec"]["containers"] = json!([container]);
        outside.api.put(&self.deployment(), deployment);
        start_pod(outside, "first", "node1");
        if *self != Self::Doubles {
            start_pod(outside, "second", "node2");
            outside.api.put(&self.budget(), json!({}));
        }
    }

    fn answer(&mut self, outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
        outside.api.remove(request.uri().path().strip_suffix("/eviction")?);
        start_pod(outside, "third", "node2");
        Some(reply(201, "{}"))
    }

    fn pass_time(&mut self, outside: &mut Outside, _: &Claim, _: &Observed) {
        if outside.api.get(&self.deployment())["spec"]["replicas"] == 2
            && outside.api.list("/api/v1/pods").len() == 1
        {
            start_pod(outside, "second", "node1");
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        let api = &outside.api;
        let spec = &api.get(&self.deployment())["spec"];
        match self {
            Self::Doubles => api.has(&self.budget()) && api.has(&format!("{NAMESPACE}/pods/third")),
            Self::ShortensPings => spec["template"]["spec"]["containers"][0]["env"][1]["value"] == "3",
            Self::RemovesStrays => !api.has(&self.budget()) && !api.has(SECRET),
            Self::MovesValues => !api.has(OLD_CONFIG),
            Self::GivesBack => {
                spec["replicas"] == 1 && spec["template"]["spec"]["containers"][0]["lifecycle"].is_null()
            }
        }
    }

    /// A budget on a single pod would hold every drain. Helm never runs without Muster's values.
    fn is_safe(&self, outside: &Outside) -> bool {
        let api = &outside.api;
        let has_new_values = api.has(SECRET) && api.get(CHART)["spec"]["valuesSecrets"].is_array();
        let has_values = *self != Self::MovesValues || api.has(OLD_CONFIG) || has_new_values;
        has_values && (!api.has(&self.budget()) || api.get(&self.deployment())["spec"]["replicas"] == 2)
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn values_that_a_user_has_just_changed_are_not_deleted() {
    let machine = Machine::new(World::MovesValues);
    let found = machine.call_api(async |api| read_add_ons(api).await.unwrap());
    machine.with_story(|_, outside| {
        outside.api.merge(OLD_CONFIG, &json!({ "spec": { "valuesContent": "mine" } }))
    });

    let result = machine.call_api(async |api| change_add_ons(api, &found, &AddOnStep::MoveValues).await);
    assert!(result.is_err() && machine.with_story(|_, outside| outside.api.has(OLD_CONFIG)));
}

#[test]
fn a_deletion_that_succeeds_is_not_reported_as_a_failure() {
    for world in World::list() {
        Machine::new(world).run_until("the goal is reached", |machine| {
            assert!(!machine.shows("the deletion of"));
            machine.is_at_goal()
        });
    }
}
