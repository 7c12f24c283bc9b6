use muster_core::config::testing::settings;

use super::*;
use crate::objects::testing::stored;

const DEDICATED: &str = "dedicated=servers:NoExecute";

fn with_server_taints(taints: &str) -> K3sSettings {
    let mut k3s = settings(&[]).k3s;
    k3s.server_config.insert("node-taint".into(), json!([taints]));
    k3s
}

fn list_taints(patch: Value) -> Vec<String> {
    stored::<Node>(patch).spec.taints.iter().map(Taint::to_string).collect()
}

/// Promotes a Node that runs a pod with this spec. The only other Node is a worker with the label `pool=web`.
fn promote(taints: &str, pod_spec: Value, local_claims: &[&str]) -> Vec<String> {
    let worker = json!({
        "metadata": { "labels": { "pool": "web" } },
        "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
    });
    let daemon = json!({ "metadata": { "ownerReferences": [{ "kind": "DaemonSet", "name": "logs" }] } });
    let pods = vec![stored(json!({ "spec": pod_spec })), stored(daemon)];
    let local_claims: Vec<String> = local_claims.iter().map(|claim| (*claim).to_owned()).collect();

    let mut change = TaintChange::new(K3sRole::Server, &with_server_taints(taints));
    change.tenants = list_tenants(pods, &local_claims, &[stored(worker)]);
    list_taints(change.build_patch(&stored(json!({}))))
}

#[test]
fn a_promoted_worker_exchanges_the_agents_taints_for_the_servers_and_keeps_all_others() {
    let mut k3s = with_server_taints("control-plane=true:NoSchedule,slow:PreferNoSchedule");
    k3s.agent_config.insert("node-taint+".into(), json!("spot:NoExecute"));
    let by_hand = json!({ "key": "gpu", "value": "a", "effect": "NoSchedule" });
    let node = json!({ "spec": { "taints": [{ "key": "spot", "effect": "NoExecute" }, by_hand] } });
    let change = TaintChange::new(K3sRole::Server, &k3s);

    let patch = change.build_patch(&stored(node));

    let wanted = ["gpu=a:NoSchedule", "control-plane=true:NoSchedule", "slow:PreferNoSchedule"];
    assert_eq!(list_taints(patch.clone()), wanted);
    assert_eq!(list_taints(change.build_patch(&stored(patch))), wanted, "a repetition changes nothing");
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
        assert_eq!(
            promote(DEDICATED, spec, local_claims),
            [format!("dedicated=servers:{effect}")],
            "a pod {what}"
        );
    }
}

#[test]
fn two_taints_that_are_weakened_alike_become_one() {
    assert_eq!(promote("a:NoExecute,a:NoSchedule", json!({}), &[]), ["a:NoSchedule"]);
}

#[test]
fn a_taint_that_the_node_has_is_not_weakened() {
    let mut change = TaintChange::new(K3sRole::Server, &with_server_taints(DEDICATED));
    change.tenants = list_tenants(Vec::new(), &["n/db".to_owned()], &[]);

    let node = stored(json!({ "spec": { "taints": [parse(DEDICATED)] } }));
    assert_eq!(list_taints(change.build_patch(&node)), [DEDICATED]);
}

#[test]
fn a_weakened_taint_is_reported_until_it_is_completed_and_goes_with_a_demotion() {
    let k3s = with_server_taints(DEDICATED);
    let weakened = json!({ "spec": { "taints": [parse("dedicated=servers:PreferNoSchedule")] } });

    let mut node: NodeInfo = stored(weakened.clone());
    let (wanted, present) = find_weakened(&node, K3sRole::Server, &k3s).unwrap();
    assert_eq!((wanted.to_string(), &*present.effect), (DEDICATED.to_owned(), PREFER_NO_SCHEDULE));
    node.taints.push(wanted);
    assert_eq!(find_weakened(&node, K3sRole::Server, &k3s), None);

    assert!(list_taints(TaintChange::new(K3sRole::Agent, &k3s).build_patch(&stored(weakened))).is_empty());
}
