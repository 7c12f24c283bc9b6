use serde_json::json;

use super::*;
use crate::snapshot::{prepare, testing};

const VOLUME: &str = "/registry/persistentvolumes/pv";

fn volume(claim_uid: &str, node: &str) -> Value {
    let term = json!({ "matchExpressions": [{ "key": "kubernetes.io/hostname", "values": [node] }] });
    json!({
        "metadata": { "name": "pv" },
        "spec": {
            "claimRef": { "namespace": "shop", "name": "data", "uid": claim_uid },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } },
        },
    })
}

fn pod(claim: &str, node: Option<&str>) -> String {
    let volumes = json!([{ "emptyDir": {} }, { "persistentVolumeClaim": { "claimName": claim } }]);
    json!({ "spec": { "nodeName": node, "volumes": volumes } }).to_string()
}

/// Restores a backup with the volume on node2 over a cluster that has the `present` one. Returns the restored
/// volume, and the keys of the restored pods.
fn restore_over(present: &Value) -> (Value, Vec<String>) {
    let directory = tempfile::tempdir().unwrap();
    let (backup, restored) = (directory.path().join("backup"), directory.path().join("restore/snapshot"));
    let (saved, user) = (volume("c1", "node2").to_string(), pod("data", Some("node2")));
    let (other, unscheduled) = (pod("logs", Some("node2")), pod("data", None));
    let objects = [
        (VOLUME, &saved),
        ("/registry/pods/blog/db-0", &user),
        ("/registry/pods/shop/db-0", &user),
        ("/registry/pods/shop/other", &other),
        ("/registry/pods/shop/unscheduled", &unscheduled),
    ];
    testing::snapshot(&backup, &objects.map(|(key, value)| (key, Some(value.as_str()))));
    let read = |path: &Path, prefix: &str| read_objects(path, prefix, &|_, _| true).unwrap();

    let present = Objects::from([(VOLUME.as_bytes().to_vec(), present.to_string().into_bytes())]);
    let moved = MovedVolumes::compare(&backup, &read(&backup, VOLUMES), present).unwrap();
    prepare(&backup, &restored, &|key| moved.misplaced_pods.contains(key), &moved.present_volumes, &Ok)
        .unwrap();

    let pods = read(&restored, PODS).into_keys().map(|key| String::from_utf8(key).unwrap().replace(PODS, ""));
    (serde_json::from_slice(&read(&restored, VOLUMES)[VOLUME.as_bytes()]).unwrap(), pods.collect())
}

#[test]
fn a_moved_volume_stays_on_its_new_node_even_while_it_is_being_deleted() {
    let mut present = volume("c1", "node3");
    present["metadata"]["deletionTimestamp"] = json!("2026-12-19T21:00:00Z");

    let (restored, pods) = restore_over(&present);
    assert_eq!(restored, volume("c1", "node3"));
    assert_eq!(pods, ["blog/db-0", "shop/other", "shop/unscheduled"]);
}

#[test]
fn any_other_change_to_a_volume_is_undone() {
    let mut edited = volume("c1", "node2");
    edited["metadata"]["labels"] = json!({ "a": "mistake" });

    for present in [edited, volume("another claim", "node3")] {
        let (restored, pods) = restore_over(&present);
        assert_eq!((restored, pods.len()), (volume("c1", "node2"), 4));
    }
}

fn nest(fields: &[u64], value: &[u8]) -> Vec<u8> {
    fields.iter().rev().fold(value.to_vec(), |inner, number| bytes_field(*number, &inner))
}

fn protobuf(metadata: &[u8], spec: &[u8]) -> Vec<u8> {
    let content = [bytes_field(SPEC, spec), bytes_field(METADATA, metadata)].concat();
    [PROTOBUF.to_vec(), nest(&[1, 1], b"v1"), bytes_field(ENVELOPE_CONTENT, &content)].concat()
}

#[test]
fn objects_in_protobuf_are_read_and_edited() {
    let claim = [nest(&[2], b"shop"), nest(&[3], b"data"), nest(&[4], b"c1")].concat();
    let spec = [nest(&[4], &claim), nest(&[9, 1, 1, 1, 3], b"node3")].concat();
    let name = nest(&[1], b"pv");
    let deleted = protobuf(&[name.clone(), nest(&[9], b"\x08\x01"), b"\x50\x00".to_vec()].concat(), &spec);

    let Binding { claim, claim_uid, node } = Binding::read(&deleted).unwrap();
    assert_eq!([claim, claim_uid, node], ["shop/data", "c1", "node3"]);
    assert_eq!(without_deletion(&deleted), Some(protobuf(&name, &spec)));

    let spec = [nest(&[1, 1], b"tmp"), nest(&[1, 2, 10, 1], b"data"), nest(&[10], b"node2")].concat();
    let claims = list_claims_of_scheduled_pod(b"/registry/pods/shop/db-0", &protobuf(&name, &spec));
    assert_eq!(claims.unwrap(), ["shop/data"]);
}
