use serde_json::json;

use super::node::Taint;
use super::pod::Pod;
use super::selector::Requirement;
use super::testing::stored;
use super::*;

#[test]
fn a_pod_that_lacks_a_part_of_its_identity_cannot_be_read() {
    for field in ["name", "namespace", "uid", "resourceVersion"] {
        let mut pod: Value = stored(json!({}));
        assert!(Pod::deserialize(&pod).is_ok());

        pod["metadata"].as_object_mut().unwrap().remove(field);
        assert!(Pod::deserialize(&pod).is_err(), "{field}");
    }
}

#[test]
fn a_response_without_items_is_not_an_empty_list() {
    assert!(List::<Pod>::deserialize(json!({ "kind": "Status" })).is_err());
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
        let rule = Requirement { key: "a".into(), operator: operator.into(), values: vec!["1".into()] };
        assert_eq!(labels.each_ref().map(|labels| rule.is_met_by(labels)), results, "{operator}");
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
        assert_eq!(pod.spec.scheduling.tolerates(&Taint::new("a", Some("1"), "NoSchedule")), tolerates);
    }
}
