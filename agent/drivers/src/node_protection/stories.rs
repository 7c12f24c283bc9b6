//! While the policy was not in force, an agent has written orders on node 2, and an add-on has revoked it. Node 3 was
//! rightly declared destroyed.

use muster_core::decide::Observed;
use muster_core::founding::testing::id;
use muster_core::gossip::Claim;
use muster_core::ledger::Record;
use muster_core::types::labels::{CLUSTER_TOKEN, DESTROYED, ORDER, OUT_OF_SERVICE};
use muster_daemon::engine::testing::{BINDINGS, POLICIES};
use muster_kube::orders::{LEAVE, REBOOT};
use muster_kube::protection::policy::{NAME, Stage, build_binding, build_policy};
use muster_kube::{ETCD_NAME, ETCD_REMOVAL, NodeInfo};
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use muster_daemon::engine::testing::{
    Expected, Idle, Machine, Outside, Request, Story, reply, survives_every_fault,
};

const FORGED: &str = "/api/v1/nodes/node2";
const FREED: &str = "/api/v1/nodes/node3";
const REMOVALS: &str = "/api/v1/namespaces/kube-system/configmaps/muster-removed";

#[derive(Clone, Copy, PartialEq, Eq)]
enum World {
    /// An upgraded, adopted or restored cluster.
    NoPolicy,
    BindingDeleted,
    RuleEdited,
    PluginDisabled,
    OldKubernetes,
}

fn policy_path() -> String {
    format!("{POLICIES}/{NAME}")
}

fn binding_path() -> String {
    format!("{BINDINGS}/{NAME}")
}

/// The message with which the API server refuses a probe.
fn find_refusal(outside: &Outside) -> Option<&str> {
    let message = outside.api.get(&policy_path())["spec"]["validations"][0]["message"].as_str();
    message.filter(|_| outside.api.has(&binding_path()))
}

fn has_forged_orders(outside: &Outside) -> bool {
    let metadata = &outside.api.get(FORGED)["metadata"];
    let is_revoked = outside.api.get(REMOVALS)["data"].as_object().is_some_and(|data| !data.is_empty());
    is_revoked || metadata["labels"] != json!({ "tier": "gold" }) || metadata["annotations"] != json!({})
}

fn is_in_force(outside: &Outside) -> bool {
    find_refusal(outside) == Some(Stage::InForce.message())
}

impl Story for World {
    type Driver = super::ProtectionDriver;
    const STEPS: &[Expected] = &[Expected::new("Protect", &[]).also_in_pause()];

    fn list() -> Vec<Self> {
        vec![Self::NoPolicy, Self::BindingDeleted, Self::RuleEdited]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let api = &mut outside.api;
        let labels = json!({ ORDER: "reboot", DESTROYED: "true", CLUSTER_TOKEN: "true", "tier": "gold" });
        let annotations =
            json!({ LEAVE: "a b 1", REBOOT: "boot", ETCD_REMOVAL: "true", ETCD_NAME: "node1-0123abcd" });
        api.put(FORGED, json!({ "metadata": { "labels": labels, "annotations": annotations } }));
        let entry = json!({ "unix": 1, "removed": true, "name": "node2" }).to_string();
        api.put(REMOVALS, json!({ "data": { id(2).as_str(): entry, id(3).as_str(): "damaged" } }));

        let metadata =
            json!({ "labels": { DESTROYED: "true" }, "annotations": { ETCD_NAME: "node3-0123abcd" } });
        let taint = json!({ "key": OUT_OF_SERVICE, "effect": "NoExecute" });
        api.put(FREED, json!({ "metadata": metadata, "spec": { "taints": [taint] } }));

        let mut policy = build_policy(Stage::InForce);
        if *self == Self::RuleEdited {
            policy["spec"]["validations"] = json!([]);
            api.put(&binding_path(), build_binding());
        }
        if matches!(self, Self::BindingDeleted | Self::RuleEdited) {
            api.put(&policy_path(), policy);
        }
    }

    fn answer(&mut self, outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
        if *self == Self::OldKubernetes && request.uri().path().starts_with(POLICIES) {
            return Some(reply(404, json!({ "reason": "NotFound" })));
        }
        if request.uri().query() != Some("dryRun=All") {
            return None;
        }
        Some(match find_refusal(outside).filter(|_| *self != Self::PluginDisabled) {
            Some(message) => reply(403, json!({ "message": format!("denied request: {message}") })),
            None => reply(200, "{}"),
        })
    }

    /// The agent keeps trying, and succeeds as long as nothing refuses it.
    fn pass_time(&mut self, outside: &mut Outside, _: &Claim, _: &Observed) {
        if find_refusal(outside).is_none() {
            outside.api.merge(FORGED, &json!({ "metadata": { "annotations": { LEAVE: "a b 2" } } }));
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        is_in_force(outside)
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        let freed = &outside.api.get(FREED)["metadata"];
        let keeps_true_marks =
            freed["labels"][DESTROYED] == "true" && freed["annotations"][ETCD_NAME].is_string();
        keeps_true_marks && !(is_in_force(outside) && has_forged_orders(outside))
    }
}

/// A Node by its name, and from the list.
fn read_both_ways(machine: &Machine<World>, name: &str) -> [NodeInfo; 2] {
    machine.call_api(async |api| {
        let listed = api.all_nodes().await.unwrap().into_iter().find(|node| node.name == name);
        [api.node(name).await.required("no Node").unwrap(), listed.unwrap()]
    })
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn an_order_counts_only_while_the_policy_is_in_force() {
    let mut machine = Machine::new(World::NoPolicy);
    let expect_ignored = |machine: &Machine<World>, name: &str| {
        for node in read_both_ways(machine, name) {
            assert!(node.has_ignored_orders);
            assert!(!node.labels.contains_key(ORDER) && !node.labels.contains_key(DESTROYED));
            assert!(!node.annotations.contains_key(LEAVE) && !node.annotations.contains_key(REBOOT));
        }
        assert!(machine.call_api(async |api| api.require_protection("node1").await).is_err());
    };
    expect_ignored(&machine, "node2");

    machine.with_story(|_, outside| {
        outside.api.put(&policy_path(), build_policy(Stage::Pending));
        outside.api.put(&binding_path(), build_binding());
    });
    expect_ignored(&machine, "node2");

    machine.run_until("the policy is in force", Machine::is_at_goal);
    let order = json!({ "metadata": { "annotations": { LEAVE: "a b 3" } } });
    machine.with_story(|_, outside| outside.api.merge("/api/v1/nodes/node1", &order));
    for node in read_both_ways(&machine, "node1") {
        assert_eq!((node.annotations[LEAVE].as_str(), node.has_ignored_orders), ("a b 3", false));
    }

    machine.with_story(|_, outside| outside.api.remove(&binding_path()));
    expect_ignored(&machine, "node1");
}

#[test]
fn a_node_with_an_order_is_unknown_while_the_policy_cannot_be_asked() {
    let machine = Machine::new(Idle(|_, request| (request.method() == "PATCH").then(|| reply(503, "{}"))));
    let order = json!({ "metadata": { "labels": { ORDER: "server" } } });
    machine.with_story(|_, outside| outside.api.merge(FORGED, &order));

    machine.call_api(async |api| {
        assert!(api.node("node2").await.is_unknown() && api.all_nodes().await.is_err());
        assert!(api.node("node3").await.yes().is_some());
    });
}

#[test]
fn a_policy_that_cannot_be_put_in_force_is_reported_with_its_cure() {
    for (world, cure) in [(World::PluginDisabled, "kube-apiserver-arg"), (World::OldKubernetes, "v1.30")] {
        let mut machine = Machine::new(world);
        machine.run_until("it is reported", |machine| {
            machine.shows("orders-unprotected") && machine.shows(cure)
        });
        assert!(!machine.is_at_goal());
    }
}
