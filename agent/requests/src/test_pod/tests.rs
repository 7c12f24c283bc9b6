use k8s_openapi::api::core::v1::{Node, Pod};
use muster_core::types::labels::CORDONED;
use muster_kube::objects::testing::stored;
use serde_json::{Value, json};

use super::{Progress, drop_ids, is_full, judge_node, judge_pod, judge_refusal, runs_with_address};

fn pod(status: Value) -> Pod {
    stored(json!({ "status": status }))
}

fn is_skipped(progress: &Progress) -> bool {
    matches!(progress, Progress::Skipped(_))
}

#[test]
fn only_the_taints_of_faults_block_and_only_a_persons_cordon_skips() {
    let tainted = |key: &str| {
        judge_node(&stored(json!({ "spec": { "taints": [{ "key": key, "effect": "NoSchedule" }] } })))
    };
    assert_eq!(tainted("gpu"), None);
    assert!(matches!(tainted("node.kubernetes.io/disk-pressure"), Some(Progress::Blocked(..))));

    let mut node: Node = stored(json!({ "spec": { "unschedulable": true } }));
    assert!(is_skipped(&judge_node(&node).unwrap()));
    node.metadata.labels.get_or_insert_default().insert(CORDONED.into(), "true".into());
    assert_eq!(judge_node(&node), None);
}

#[test]
fn a_policy_is_no_failure_and_a_webhook_that_is_down_is_one() {
    for (status, message, is_policy) in [
        (403, "exceeded quota: none", true),
        (500, "admission webhook \"a\" denied the request", true),
        (500, "failed calling webhook \"a\"", false),
        (403, "error looking up service account kube-system/default", false),
    ] {
        assert_eq!(is_skipped(&judge_refusal(status, message.into())), is_policy, "{message}");
    }
}

#[test]
fn a_full_node_is_no_failure() {
    let node: Node = stored(json!({ "status": { "allocatable": { "pods": "1" } } }));
    assert!(is_full(&node, &[pod(json!({ "phase": "Running" }))]));
    assert!(!is_full(&node, &[pod(json!({ "phase": "Succeeded" }))]));

    let unplaced = json!({ "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "1 Insufficient cpu" });
    for status in [json!({ "conditions": [unplaced] }), json!({ "reason": "OutOfpods" })] {
        assert!(is_skipped(&judge_pod(&pod(status), Some("FailedScheduling".into()))));
    }
}

#[test]
fn a_pod_on_the_hosts_network_proves_nothing() {
    let mut running =
        pod(json!({ "podIP": "10.42.0.2", "containerStatuses": [{ "state": { "running": {} } }] }));
    assert!(runs_with_address(&running));

    running.spec.get_or_insert_default().host_network = Some(true);
    assert!(!runs_with_address(&running));
}

#[test]
fn an_event_reads_the_same_for_each_attempt() {
    let event =
        format!("rpc error: code = Unknown desc = no network for sandbox \"{}\": full", "a1".repeat(32));
    assert_eq!(drop_ids(&event), "no network for sandbox: full");
}
