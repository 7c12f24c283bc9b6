use serde_json::json;

use super::node::Taint;
use super::pod::Pod;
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
