use serde_json::{Value, json};

use super::*;
use crate::objects::testing::stored;

const DEDICATED: &str = "dedicated=servers:NoExecute";

/// Taints a Node that runs a pod with this spec. The only other Node is a worker with the label `pool=web`.
fn add_taint(pod_spec: Value, local_claims: &[&str]) -> String {
    let worker = json!({
        "metadata": { "labels": { "pool": "web" } },
        "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
    });
    let daemon = json!({ "metadata": { "ownerReferences": [{ "kind": "DaemonSet", "name": "logs" }] } });
    let pods = vec![stored(json!({ "spec": pod_spec })), stored(daemon)];
    let local_claims: Vec<String> = local_claims.iter().map(|claim| (*claim).to_owned()).collect();

    let mut destinations = Destinations::of(&[stored(worker)]);
    Tenants::of(&NodeInfo::default(), pods, &local_claims, &mut destinations)
        .weaken(&parse(DEDICATED).unwrap())
        .text()
}

#[test]
fn a_taint_gets_the_strongest_effect_that_evicts_no_pod_and_strands_none() {
    let volumes = json!([{ "persistentVolumeClaim": { "claimName": "db" } }]);
    let tolerant = json!([{ "key": "dedicated", "operator": "Exists" }]);
    let for_a_while = json!([{ "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 60 }]);
    let in_pool = |pool: &str| {
        let term = json!({ "matchExpressions": [{ "key": "pool", "operator": "In", "values": [pool] }] });
        let required =
            json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [term] } });
        json!({ "affinity": { "nodeAffinity": required } })
    };

    for (what, spec, local_claims, effect) in [
        ("tolerates it", json!({ "tolerations": tolerant, "volumes": volumes }), &["n/db"][..], "NoExecute"),
        ("can move", json!({}), &[], "NoSchedule"),
        ("tolerates it for a minute", json!({ "tolerations": for_a_while }), &[], "NoSchedule"),
        ("has a network volume", json!({ "volumes": volumes }), &[], "NoSchedule"),
        ("has affinity to the other Node", in_pool("web"), &[], "NoSchedule"),
        ("has affinity to this Node alone", in_pool("gpu"), &[], "PreferNoSchedule"),
        ("selects this Node alone", json!({ "nodeSelector": { "pool": "gpu" } }), &[], "PreferNoSchedule"),
        ("has a local volume", json!({ "volumes": volumes }), &["n/db"], "PreferNoSchedule"),
        ("runs next to an unused volume", json!({ "tolerations": tolerant }), &["n/db"], "PreferNoSchedule"),
    ] {
        assert_eq!(add_taint(spec, local_claims), format!("dedicated=servers:{effect}"), "a pod {what}");
    }
}

#[test]
fn a_pod_that_waits_for_a_drained_node_keeps_its_place_there_but_has_none_on_a_new_node() {
    for (pool, taint, effect) in [
        ("gpu", "node.kubernetes.io/unschedulable", "PreferNoSchedule"),
        ("web", "node.kubernetes.io/unschedulable", "NoExecute"),
        ("gpu", "muster.internal/uninitialized", "NoExecute"),
    ] {
        let spec = json!({ "unschedulable": true, "taints": [{ "key": taint, "effect": "NoSchedule" }] });
        let node: NodeInfo = stored(json!({ "metadata": { "labels": { "pool": "gpu" } }, "spec": spec }));
        let pod: Pod = stored(json!({ "spec": { "nodeSelector": { "pool": pool } } }));

        let mut tenants = Tenants::default();
        tenants.add_waiting(&node, &[pod.scheduling()], &mut Destinations::default());

        assert!(tenants.may_have_absent_pods);
        assert_eq!(tenants.weaken(&parse(DEDICATED).unwrap()).effect, effect, "{pool} {taint}");
    }
}
