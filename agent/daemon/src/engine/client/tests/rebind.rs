//! A claim's local volume is on node 2. It moves to node 3, or outlasts its Node.

use muster_core::types::Known;
use muster_core::types::labels::OUT_OF_SERVICE;
use muster_requests::local_volumes::rebind::{rebind as move_claim, refuse_writers};
use muster_requests::local_volumes::{NodeSource, list_local_claims};
use muster_sys::edge::http::HttpResponse;
use serde_json::{Value, json};

use super::NODE;
use crate::engine::testing::{Fault, Idle, Machine, Outside, Request, Target};

const VOLUME: &str = "/api/v1/persistentvolumes/pvc-1";
const CLAIM: &str = "/api/v1/namespaces/shop/persistentvolumeclaims/data";
const POD: &str = "/api/v1/namespaces/shop/pods/db";
const HOSTNAME: &str = "kubernetes.io/hostname";
const POLICY: &str = "persistentVolumeReclaimPolicy";

fn protect_data(outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
    if request.method() == "DELETE" && request.uri().path() == VOLUME {
        assert_eq!(outside.api.get(VOLUME)["spec"][POLICY], "Retain", "the provisioner deletes the data");
    }
    None
}

fn build_cluster() -> Machine<Idle> {
    let pin = json!({ "key": HOSTNAME, "operator": "In", "values": ["node2"] });
    let volume = json!({
        "metadata": {
            "labels": { "team": "shop" },
            "annotations": { "pv.kubernetes.io/provisioned-by": "rancher.io/local-path" },
            "ownerReferences": [],
        },
        "spec": {
            "claimRef": { "namespace": "shop", "name": "data", "uid": "claim" },
            "hostPath": { "path": "/storage/pvc-1", "type": "DirectoryOrCreate" },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [pin] }] } },
            POLICY: "Delete",
        },
        "status": { "phase": "Bound" },
    });
    let claim = json!({ "metadata": { "uid": "claim" }, "spec": { "volumeName": "pvc-1" }, "status": { "phase": "Bound" } });

    let machine = Machine::new(Idle(protect_data));
    machine.with_story(|_, outside| {
        outside.api.put(VOLUME, volume);
        outside.api.put(CLAIM, claim);
        for name in ["node2", "node3"] {
            outside.api.merge(
                &format!("/api/v1/nodes/{name}"),
                &json!({ "metadata": { "labels": { HOSTNAME: name } } }),
            );
        }
    });
    machine
}

fn build_pod(status: Value) -> Value {
    let owner = json!({ "kind": "StatefulSet", "name": "db", "controller": true });
    let volume = json!({ "name": "data", "persistentVolumeClaim": { "claimName": "data" } });
    let spec = json!({ "nodeName": "node2", "volumes": [volume] });
    json!({ "metadata": { "ownerReferences": [owner] }, "spec": spec, "status": status })
}

fn rebind(machine: &Machine<Idle>) -> anyhow::Result<()> {
    machine.call_api(async |api| {
        let plan = api.plan_rebind("shop", "data").await?;
        let target = api.node("node3").await.yes().cloned().unwrap();
        refuse_writers(api, &plan, "node3", &[]).await?;
        move_claim(api, &plan, &target, &[]).await
    })
}

/// The volume is on this node, creates no directory, and is otherwise as it was.
#[track_caller]
fn assert_volume_on(machine: &Machine<Idle>, node: &str) {
    let (volume, has_copy) = machine.with_story(|_, outside| {
        (outside.api.get(VOLUME).clone(), !outside.api.list("/api/v1/configmaps").is_empty())
    });
    let spec = &volume["spec"];
    let term = &spec["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
    assert_eq!(term["matchExpressions"][0]["values"], json!([node]));
    assert_eq!(spec["hostPath"], json!({ "path": "/storage/pvc-1", "type": "Directory" }));
    assert!(spec[POLICY] == "Delete" && spec["claimRef"]["uid"] == "claim" && !has_copy, "{volume}");
    assert_eq!(volume["metadata"]["labels"]["team"], "shop");
}

#[test]
fn a_rebind_that_fails_at_any_write_ends_well_when_it_is_repeated() {
    let machine = build_cluster();
    rebind(&machine).unwrap();
    assert_volume_on(&machine, "node3");
    assert!(is_copy_stale_on_old_node(&machine));
    let effects = machine.effects();
    drop(machine);

    for (place, call) in effects.iter().enumerate() {
        let earlier = effects[..place].iter().filter(|other| *other == call).count();
        let mut machine = build_cluster();
        machine.set_fault(Some(Fault::Fail(Target::Effect { call: call.clone(), earlier })));
        assert!(rebind(&machine).is_err());

        machine.set_fault(None);
        rebind(&machine).unwrap();
        assert_volume_on(&machine, "node3");
        assert!(is_copy_stale_on_old_node(&machine), "{call}");
    }
}

fn is_copy_stale_on_old_node(machine: &Machine<Idle>) -> bool {
    machine.with_story(|_, outside| {
        outside.api.get(NODE)["metadata"]["annotations"].to_string().contains("pvc-1")
    })
}

#[test]
fn a_volume_that_moves_back_is_no_longer_stale_there() {
    let machine = build_cluster();
    rebind(&machine).unwrap();
    machine.call_api(async |api| {
        let plan = api.plan_rebind("shop", "data").await.unwrap();
        let target = api.node("node2").await.yes().cloned().unwrap();
        move_claim(api, &plan, &target, &[]).await.unwrap();
    });
    assert_volume_on(&machine, "node2");
    assert!(!is_copy_stale_on_old_node(&machine));
}

#[test]
fn a_volume_does_not_move_while_a_pod_may_write_to_it() {
    let silent = json!({ "status": { "conditions": [{ "type": "Ready", "status": "Unknown" }] } });
    let mut destroyed = silent.clone();
    destroyed["spec"] = json!({ "taints": [{ "key": OUT_OF_SERVICE, "effect": "NoExecute" }] });
    let running = json!({ "containerStatuses": [{ "state": { "running": {} } }] });

    for (node, pod, moves) in [
        (json!({}), running.clone(), false),
        (json!({}), json!({ "phase": "Succeeded" }), true),
        (silent, json!({ "phase": "Succeeded" }), false),
        (destroyed, running, true),
    ] {
        let machine = build_cluster();
        machine.with_story(|_, outside| {
            outside.api.merge(NODE, &node);
            outside.api.put(POD, build_pod(pod.clone()));
        });
        assert_eq!(rebind(&machine).is_ok(), moves, "{node} {pod}");
        assert_eq!(machine.effects().is_empty(), !moves);
        assert!(machine.with_story(|_, outside| outside.api.has(POD)));
    }
}

#[test]
fn a_pod_that_waits_for_the_missing_directory_is_deleted_so_that_it_follows_the_volume() {
    let machine = build_cluster();
    machine.with_story(|_, outside| {
        outside.api.put(POD, build_pod(json!({ "phase": "Pending" })));
        let event = json!({
            "reason": "FailedMount",
            "message": "MountVolume.SetUp failed for volume \"pvc-1\" : /storage/pvc-1 is not a directory",
            "involvedObject": { "uid": outside.api.get(POD)["metadata"]["uid"] },
        });
        outside.api.put("/api/v1/namespaces/shop/events/db", event);
    });

    rebind(&machine).unwrap();
    assert!(!machine.with_story(|_, outside| outside.api.has(POD)));
}

#[test]
fn a_rebind_fails_unless_its_own_claim_is_bound() {
    for (change, error) in [
        (json!({ "metadata": { "uid": "another" } }), "not bound to this claim"),
        (json!({ "metadata": { "deletionTimestamp": "2026-12-19T21:00:00Z" } }), "it is being deleted"),
        (json!({ "status": { "phase": "Lost" } }), "has not bound the claim"),
    ] {
        let machine = build_cluster();
        machine.with_story(|_, outside| outside.api.merge(CLAIM, &change));
        let found = format!("{:#}", rebind(&machine).unwrap_err());
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn a_volume_creates_no_empty_directory_once_its_node_is_deleted() {
    let machine = build_cluster();
    let delete = |name: &str| {
        machine.call_api(async |api| {
            let node = api.node(name).await.yes().cloned().unwrap();
            assert!(api.delete_node(name, &node.uid).await.unwrap());
        })
    };

    delete("node3");
    assert_eq!(machine.effects(), ["DELETE /api/v1/nodes/node3"]);
    delete("node2");
    assert_volume_on(&machine, "node2");
}

#[test]
fn a_claim_is_on_the_node_of_its_volume_until_the_volume_is_released() {
    let machine = build_cluster();
    machine.call_api(async |api| {
        for (name, claims) in [("node2", vec!["shop/data".to_owned()]), ("node3", Vec::new())] {
            assert_eq!(api.local_volumes(api.node(name).await.yes().unwrap()).await, Known::Yes(claims));
        }
        assert_eq!(api.locate_local_claims().await.unwrap(), [("shop/data".into(), "node2".into())].into());
        machine.with_story(|_, outside| {
            outside.api.merge(VOLUME, &json!({ "status": { "phase": "Released" } }))
        });
        assert!(api.locate_local_claims().await.unwrap().is_empty());
    });
}

#[test]
fn a_saved_volume_is_reported_once_no_command_can_be_at_work_on_it() {
    for (created, is_reported) in [("2026-12-19T20:50:00Z", true), ("2026-12-19T21:01:00Z", false)] {
        let key = "muster.internal/rebind";
        let metadata = json!({ "labels": { key: "true" }, "annotations": { key: "shop/data" }, "creationTimestamp": created });
        let machine = super::store([(
            "/api/v1/namespaces/kube-system/configmaps/saved",
            json!({ "metadata": metadata }),
        )]);
        let list = machine.call_api(async |api| list_local_claims(api, NodeSource::Api).await).unwrap();
        assert_eq!(list.interrupted.iter().any(|rebind| rebind.claim == "shop/data"), is_reported);
    }
}

#[test]
fn a_failed_mount_shows_that_a_claim_lacks_its_directory() {
    let machine = build_cluster();
    let lacks_directory = || {
        machine.call_api(async |api| list_local_claims(api, NodeSource::Api).await).unwrap().claims[0]
            .lacks_directory
    };
    machine.with_story(|_, outside| outside.api.put(POD, build_pod(json!({ "phase": "Pending" }))));
    assert!(!lacks_directory());

    machine.with_story(|_, outside| {
        let event = json!({
            "reason": "FailedMount",
            "message": "MountVolume.SetUp failed for volume \"pvc-1\" : /storage/pvc-1 is not a directory",
            "involvedObject": { "uid": outside.api.get(POD)["metadata"]["uid"] },
        });
        outside.api.put("/api/v1/namespaces/shop/events/db", event);
    });
    assert!(lacks_directory());
}
