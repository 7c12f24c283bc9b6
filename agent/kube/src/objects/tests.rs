use k8s_openapi::api::core::v1::NodeSelectorRequirement;
use serde_json::json;

use super::pod::PodExt as _;
use super::scheduling::is_met_by;
use super::taint::{Taint, TaintExt as _};
use super::testing::stored;
use super::*;
use crate::NodeInfo;

#[test]
fn a_pod_that_lacks_a_part_of_its_identity_cannot_be_read() {
    for field in ["name", "namespace", "uid", "resourceVersion"] {
        let mut pod: Value = stored(json!({}));
        assert!(Pod::parse(pod.to_string().as_bytes()).is_ok());

        pod["metadata"].as_object_mut().unwrap().remove(field);
        assert!(Pod::parse(pod.to_string().as_bytes()).is_err(), "{field}");
    }
}

#[test]
fn a_response_without_items_is_not_an_empty_list() {
    assert!(Pod::parse_page(br#"{ "kind": "Status" }"#).is_err());
}

#[test]
fn a_taint_is_written_back_as_it_was_read() {
    let taint = json!({ "key": "a", "effect": "NoExecute", "timeAdded": "2026-01-01T00:00:00Z" });

    assert_eq!(json!(Taint::deserialize(&taint).unwrap()), taint);
}

#[test]
fn each_operator_of_a_selector_has_its_meaning() {
    let labels =
        [Labels::from([("a".into(), "1".into())]), Labels::from([("a".into(), "2".into())]), Labels::new()];
    for (operator, results) in [
        ("In", [true, false, false]),
        ("NotIn", [false, true, true]),
        ("Exists", [true, true, false]),
        ("DoesNotExist", [false, false, true]),
        ("Gt", [false, false, false]),
    ] {
        let values = Some(vec!["1".into()]);
        let rule = NodeSelectorRequirement { key: "a".into(), operator: operator.into(), values };
        assert_eq!(labels.each_ref().map(|labels| is_met_by(&rule, labels)), results, "{operator}");
    }
}

#[test]
fn a_toleration_needs_the_key_the_value_and_the_effect_of_a_taint() {
    for (key, value, effect, tolerates) in [
        ("a", "1", "NoSchedule", true),
        ("b", "1", "NoSchedule", false),
        ("a", "2", "NoSchedule", false),
        ("a", "1", "NoExecute", false),
    ] {
        let pod: Pod =
            stored(json!({ "spec": { "tolerations": [{ "key": key, "value": value, "effect": effect }] } }));
        assert_eq!(pod.scheduling().tolerates(&Taint::new("a", Some("1"), "NoSchedule")), tolerates);
    }
}

#[test]
fn a_kubelet_cannot_make_the_list_of_nodes_unreadable_with_a_far_time() {
    for time in ["9999-12-31T23:59:59Z", "10000-01-01T09:59:59Z"] {
        let ready = json!({ "type": "Ready", "status": "True", "lastHeartbeatTime": time });
        let node: Value = stored(json!({ "status": { "conditions": [ready] } }));

        let page = NodeInfo::parse_page(json!({ "items": [node] }).to_string().as_bytes()).unwrap();
        assert!(page.items[0].is_ready());
    }
}
