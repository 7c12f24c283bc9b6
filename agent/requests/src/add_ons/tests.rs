use muster_kube::objects::pod::Pod;
use muster_kube::objects::testing::stored;
use muster_kube::prelude::*;
use serde_json::{Value, json};

use super::{
    build_coredns_patch, build_stop_delay, has_musters_stop_delay, is_rolling_out, selects_pods,
    supports_sleep_hook,
};

#[test]
fn only_a_budget_that_selects_the_pods_counts() {
    let labels = Labels::from([("k8s-app".to_owned(), "kube-dns".to_owned())]);
    let among = |values: Value| json!({ "matchExpressions": [{ "key": "k8s-app", "operator": "In", "values": values }] });

    for (selector, selects) in [
        (json!({ "matchLabels": { "k8s-app": "kube-dns" } }), true),
        (json!({ "matchLabels": { "app": "storage" } }), false),
        (among(json!(["kube-dns", "other"])), true),
        (among(json!(["other"])), false),
        (json!({}), true),
        (Value::Null, false),
    ] {
        assert_eq!(
            selects_pods(&stored(json!({ "spec": { "selector": selector } })), &labels),
            selects,
            "{selector}"
        );
    }
}

#[test]
fn a_machine_counts_only_if_the_scheduler_would_use_it() {
    let pod: Pod = stored(json!({ "spec": {
        "nodeSelector": { "kubernetes.io/os": "linux" },
        "tolerations": [{ "key": "CriticalAddonsOnly", "operator": "Exists" }],
    } }));
    let scheduling = pod.scheduling();
    let takes = |os: &str, ready: &str, spec: Value| {
        let node = json!({
            "metadata": { "labels": { "kubernetes.io/os": os } }, "spec": spec,
            "status": { "conditions": [{ "type": "Ready", "status": ready }] },
        });
        scheduling.allows(&stored(node))
    };
    let tainted =
        |key: &str, effect: &str| json!({ "taints": [{ "key": key, "value": "true", "effect": effect }] });

    assert!(takes("linux", "True", tainted("CriticalAddonsOnly", "NoExecute")));
    assert!(takes("linux", "True", tainted("gpu", "PreferNoSchedule")));
    assert!(!takes("linux", "True", tainted("gpu", "NoSchedule")));
    assert!(!takes("linux", "True", json!({ "unschedulable": true })));
    assert!(!takes("linux", "Unknown", json!({})));
    assert!(!takes("windows", "True", json!({})));
}

#[test]
fn a_users_own_lifecycle_of_coredns_stays() {
    let patch_for = |container: Value| {
        let deployment = stored(json!({ "spec": { "template": { "spec": { "containers": [container] } } } }));
        build_coredns_patch(&deployment, Some(build_stop_delay()))
    };

    let patch = patch_for(json!({ "name": "coredns" }));
    assert!(patch["spec"]["template"]["spec"]["containers"][0]["lifecycle"]["preStop"].is_object());
    assert_eq!(patch_for(json!({ "name": "coredns", "lifecycle": {} }))["spec"], json!({ "replicas": 2 }));
}

#[test]
fn a_delay_that_a_user_has_set_is_not_musters_to_remove() {
    let written_by = |manager: &str| {
        json!({
            "metadata": { "managedFields": [{ "manager": manager, "fieldsV1": { "f:lifecycle": {} } }] },
            "spec": { "template": { "spec": { "containers": [{ "name": "coredns", "lifecycle": build_stop_delay() }] } } },
        })
    };

    assert!(has_musters_stop_delay(&stored(written_by("muster"))));
    assert!(has_musters_stop_delay(&stored(written_by("unknown"))));
    assert!(!has_musters_stop_delay(&stored(written_by("kubectl-patch"))));
}

#[test]
fn only_a_rollout_that_serves_and_advances_is_waited_for() {
    let with = |updated: u64, available: u64, progresses: &str| {
        let conditions = json!([{ "type": "Progressing", "status": progresses }]);
        is_rolling_out(&stored(json!({ "status": {
            "replicas": 2, "updatedReplicas": updated, "availableReplicas": available, "conditions": conditions,
        } })))
    };

    assert!(with(1, 1, "True") && with(2, 1, "True"));
    assert!(!with(2, 2, "True") && !with(1, 0, "True") && !with(1, 1, "False"));
}

#[test]
fn a_sleep_hook_needs_kubernetes_1_30() {
    for (release, is_supported) in [("v1.29.9+k3s1", false), ("v1.30.0+k3s1", true), ("", true)] {
        let node = stored(json!({ "status": { "nodeInfo": { "kubeletVersion": release } } }));
        assert_eq!(supports_sleep_hook(&node), is_supported, "{release}");
    }
}
