//! A server tests whether node 2 starts pods.

use muster_core::k3s::K3sRole;
use muster_core::types::labels::POD_TEST;
use muster_kube::KubeApi;
use muster_policies::pod_tests::{Assignment, Part};
use muster_requests::test_pod::{Progress, TestPod};
use muster_sys::edge::http::Http;
use serde_json::{Value, json};

use super::store;
use crate::engine::testing::{Idle, Machine};

const POD: &str = "/api/v1/namespaces/kube-system/pods/muster-test-node2";
const USERS_POD: &str = "/api/v1/namespaces/shop/pods/web";
const EVENT: &str = "/api/v1/namespaces/kube-system/events/first";

/// The test began at 1970-01-01T00:10:00.
fn advance(machine: &Machine<Idle>, image: &str) -> Progress {
    let (http, paths) = (Http::new(), machine.with_story(|_, outside| outside.paths.clone()));
    let assignment = Assignment { node: "node2".into(), since: 600, image: image.into() };
    let api =
        KubeApi::local(&http, K3sRole::Server, &paths, ([127, 0, 0, 1], 6443).into()).required("").unwrap();
    machine.call_api(async |_| TestPod { api, assignment: &assignment }.advance().await.unwrap())
}

fn has_pod(machine: &Machine<Idle>) -> bool {
    machine.with_story(|_, outside| outside.api.has(POD))
}

fn build_pod(since: &str, node: Option<&str>, status: Value) -> Value {
    json!({ "metadata": { "uid": "p1", "labels": { POD_TEST: since } }, "spec": { "nodeName": node }, "status": status })
}

#[test]
fn only_a_pause_image_is_run() {
    for (image, is_created) in [("rancher/pause:3.6", true), ("a-miner", false)] {
        let machine = store([]);
        let is_waiting = advance(&machine, image) == Progress::Waiting("the pod has not started");
        assert_eq!((is_waiting, has_pod(&machine)), (is_created, is_created));
    }
}

#[test]
fn any_pod_that_has_started_since_the_test_began_makes_a_test_pod_needless() {
    for (started, state, is_proof) in
        [("00:10", "running", true), ("00:09", "running", false), ("00:11", "waiting", false)]
    {
        let status = json!({
            "startTime": format!("1970-01-01T{started}:00Z"),
            "podIP": "10.42.2.5",
            "containerStatuses": [{ "state": { state: {} } }],
        });
        let machine = store([(USERS_POD, json!({ "spec": { "nodeName": "node2" }, "status": status }))]);
        // This API has no way to the kubelet, which is the next part of the test.
        assert_eq!(matches!(advance(&machine, "pause"), Progress::Blocked(Part::Kubelet, _)), is_proof);
        assert_eq!(has_pod(&machine), !is_proof);
    }
}

#[test]
fn a_pod_that_does_not_run_tells_what_is_missing_and_goes_if_it_never_will() {
    let unplaced = |reason: &str, message: &str| json!({ "conditions": [{ "type": "PodScheduled", "status": "False", "reason": reason, "message": message }] });
    let not_placed = Progress::Waiting("the scheduler has not placed the pod");
    let rejected = json!({ "phase": "Failed", "reason": "Evicted", "message": "no disk" });
    for (since, node, status, progress, stays) in [
        ("600", None, unplaced("Unschedulable", "a taint"), not_placed, true),
        (
            "600",
            None,
            unplaced("Unschedulable", "an affinity"),
            Progress::Skipped("an affinity".into()),
            true,
        ),
        ("600", None, unplaced("SchedulingGated", "a gate"), Progress::Skipped("a gate".into()), true),
        ("600", Some("node2"), json!({}), Progress::Waiting("the kubelet has not started the pod"), true),
        ("600", Some("node2"), rejected, Progress::Blocked(Part::Start, "Evicted: no disk".into()), false),
        ("599", None, json!({}), Progress::Waiting("the pod of an earlier test is still there"), false),
    ] {
        let machine = store([(POD, build_pod(since, node, status))]);
        assert_eq!((advance(&machine, "pause"), has_pod(&machine)), (progress, stays));
    }
}

#[test]
fn the_newest_warning_that_has_a_cause_is_reported() {
    let event = |reason: &str, minute: u8| {
        json!({
            "involvedObject": { "uid": "p1" },
            "type": "Warning",
            "reason": reason,
            "message": r#""no \\\"cni\\\" plugin""#,
            "lastTimestamp": format!("1970-01-01T00:{minute}:00Z"),
        })
    };
    let machine = store([
        (POD, build_pod("600", Some("node2"), json!({}))),
        (EVENT, event("FailedSandbox", 12)),
        ("/api/v1/namespaces/kube-system/events/older", event("FailedMount", 11)),
        ("/api/v1/namespaces/kube-system/events/retry", event("BackOff", 13)),
    ]);
    assert_eq!(
        advance(&machine, "pause"),
        Progress::Blocked(Part::Start, r#"FailedSandbox: no "cni" plugin"#.into())
    );
}
