//! Orders on a Node count only while the admission policy is in force.

use muster_core::types::Known;
use muster_core::types::labels::{DESTROYED, ORDER, OUT_OF_SERVICE};
use muster_kube::orders::LEAVE;
use muster_kube::protection::policy::Stage;
use muster_sys::edge::clock;
use serde_json::{Value, json};

use super::NODE;
use crate::engine::testing::{Idle, Machine, reply};

/// The API gives this answer to the dry run that probes the policy.
fn build_cluster(status: u16, message: &str, node: Value) -> Machine<Idle> {
    let machine = Machine::new(Idle(|outside, request| {
        let probe = outside.read("probe").filter(|_| request.method() == "PATCH")?;
        let (status, message) = probe.split_once(' ')?;
        Some(reply(status.parse().ok()?, json!({ "message": message })))
    }));
    machine.with_story(|_, outside| {
        outside.write("probe", format!("{status} {message}"));
        outside.api.put(NODE, node);
    });
    machine
}

#[test]
fn orders_are_left_out_unless_the_policy_is_in_force_and_unknown_while_the_api_fails() {
    let metadata = json!({
        "labels": { ORDER: "server", DESTROYED: "true", "zone": "a" },
        "annotations": { LEAVE: "an order", "muster.internal/instance": "i-1" },
    });
    for (status, message, counts) in [
        (403, Stage::InForce.message(), Some(true)),
        (403, Stage::Pending.message(), Some(false)),
        (200, "", Some(false)),
        (503, "", None),
    ] {
        build_cluster(status, message, json!({ "metadata": metadata })).call_api(async |api| {
            let listed = api.nodes("zone").await.ok().map(|mut nodes| nodes.remove(0));
            assert_eq!(api.node("node2").await.yes(), listed.as_ref());
            let found =
                listed.map(|node| (node.labels.len(), node.annotations.len(), node.has_ignored_orders));
            assert_eq!(found, counts.map(|counts| if counts { (3, 2, false) } else { (1, 1, true) }));
        });
    }
}

#[test]
fn the_label_of_a_machine_that_is_out_of_service_is_no_order() {
    let taint = json!({ "key": OUT_OF_SERVICE, "effect": "NoExecute" });
    let node = json!({ "metadata": { "labels": { DESTROYED: "true" } }, "spec": { "taints": [taint] } });
    let node = build_cluster(200, "", node).call_api(async |api| api.node("node2").await);
    assert!(matches!(node, Known::Yes(node) if node.labels.contains_key(DESTROYED)));
}

#[test]
fn a_command_waits_twenty_seconds_for_the_policy() {
    for (stage, is_protected, seconds) in [(Stage::InForce, true, 0), (Stage::Pending, false, 19)] {
        build_cluster(403, stage.message(), json!({})).call_api(async |api| {
            let began = clock::now();
            assert_eq!(api.await_protection("node2").await.is_ok(), is_protected);
            assert_eq!((clock::now() - began).as_secs(), seconds);
        });
    }
}
