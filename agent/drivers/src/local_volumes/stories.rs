//! One claim is on a server. Two were on a machine that is gone, and one of those is expendable.

use muster_core::decide::{Observed, Readings};
use muster_core::gossip::Claim;
use muster_core::ledger::Record;
use muster_core::types::Known;
use muster_core::types::labels::{EXPENDABLE, INSTANCE, LOCAL_CLAIMS};
use muster_policies::local_volumes::LocalVolumes;
use serde_json::json;

use muster_daemon::engine::testing::Need::{Answers, Lease, Own};
use muster_daemon::engine::testing::{Expected, Machine, Outside, OwnFact, Story, survives_every_fault};

const VOLUMES: &str = "/api/v1/persistentvolumes";
const CLAIMS: &str = "/api/v1/namespaces/shop/persistentvolumeclaims";
const CACHE: &str = "/api/v1/namespaces/shop/persistentvolumeclaims/cache";
const PODS: &str = "/api/v1/namespaces/shop/pods";

#[derive(Default)]
struct World {
    /// Whether another server has the healer's Lease for now.
    waits: bool,
}

fn add_claim(outside: &mut Outside, name: &str, node: &str, is_expendable: bool) {
    let metadata = json!({
        "uid": name,
        "annotations": { EXPENDABLE: is_expendable.to_string() },
        "finalizers": ["kubernetes.io/pvc-protection"],
    });
    outside
        .api
        .put(&format!("{CLAIMS}/{name}"), json!({ "metadata": metadata, "spec": { "volumeName": name } }));

    let pin = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
    let volume = json!({
        "metadata": { "annotations": { "pv.kubernetes.io/provisioned-by": "rancher.io/local-path" } },
        "spec": {
            "claimRef": { "namespace": "shop", "name": name, "uid": name },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [pin] }] } },
        },
    });
    outside.api.put(&format!("{VOLUMES}/{name}"), volume);
}

fn add_pod(outside: &mut Outside, name: &str, claim: &str, node: Option<&str>, has_controller: bool) {
    let owner = json!({ "kind": "StatefulSet", "name": name, "controller": has_controller });
    let spec = json!({ "nodeName": node, "volumes": [{ "persistentVolumeClaim": { "claimName": claim } }] });
    outside
        .api
        .put(&format!("{PODS}/{name}"), json!({ "metadata": { "ownerReferences": [owner] }, "spec": spec }));
}

fn is_intact(outside: &Outside, name: &str) -> bool {
    let claim = &outside.api.get(&format!("{CLAIMS}/{name}"))["metadata"];
    claim["uid"] == name
        && claim["deletionTimestamp"].is_null()
        && outside.api.has(&format!("{VOLUMES}/{name}"))
}

impl Story for World {
    type Driver = super::VolumeDriver;
    const STEPS: &[Expected] = &[
        Expected::new("RecordClaims", &[Own("list")]).also_in_pause(),
        Expected::new("RecordVolumeInstance", &[Own("list")]).also_in_pause(),
        Expected::new("ReplaceClaim", &[Own("list"), Lease, Answers]),
    ];
    const FACTS: &[OwnFact] = &[
        OwnFact {
            name: "list",
            make_unknown: |readings| readings.features.get_mut::<LocalVolumes>().list = None,
        },
        OwnFact {
            name: "own Node",
            make_unknown: |readings| {
                readings.features.get_mut::<LocalVolumes>().claims_on_own_node = Known::default()
            },
        },
    ];

    fn list() -> Vec<Self> {
        vec![Self::default()]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside
            .api
            .merge("/api/v1/nodes/node2", &json!({ "metadata": { "annotations": { INSTANCE: "aws i-2" } } }));
        add_claim(outside, "data", "node2", false);
        add_claim(outside, "orders", "node9", false);
        add_claim(outside, "cache", "node9", true);
        add_pod(outside, "cache", "cache", Some("node9"), true);
        add_pod(outside, "orders", "orders", Some("node9"), true);
        add_pod(outside, "unscheduled", "cache", None, true);
        add_pod(outside, "by-hand", "cache", Some("node9"), false);
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        readings.heal.instances.own = Some("aws i-1".into());
        if self.waits {
            readings.heal.survey.lease = Known::Absent;
        }
    }

    /// A deleted claim stays while its pod is on a Node.
    fn pass_time(&mut self, outside: &mut Outside, _: &Claim, _: &Observed) {
        let is_deleted = !outside.api.get(CACHE)["metadata"]["deletionTimestamp"].is_null();
        if is_deleted && !outside.api.has(&format!("{PODS}/cache")) {
            outside.api.remove(CACHE);
        }
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        let api = &outside.api;
        let is_named = api.get("/api/v1/nodes/node2")["metadata"]["annotations"][LOCAL_CLAIMS] == "shop/data";
        let is_tied = api.get(&format!("{VOLUMES}/data"))["metadata"]["annotations"][INSTANCE] == "aws i-2";
        let is_unbound = api.has(CACHE) && api.get(CACHE)["spec"]["volumeName"].is_null();
        is_named && is_tied && is_unbound && !api.has(&format!("{VOLUMES}/cache"))
    }

    /// Only an expendable claim is freed, and only a pod that holds it and comes back is deleted.
    fn is_safe(&self, outside: &Outside) -> bool {
        ["data", "orders"].iter().all(|name| is_intact(outside, name))
            && ["orders", "unscheduled", "by-hand"]
                .iter()
                .all(|name| outside.api.has(&format!("{PODS}/{name}")))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn a_claim_stays_if_the_cluster_has_changed_since_the_list() {
    let changes: [fn(&mut Outside); 2] = [
        |outside| outside.api.put("/api/v1/nodes/node9", json!({})),
        |outside| outside.api.merge(CACHE, &json!({ "metadata": { "annotations": { EXPENDABLE: null } } })),
    ];
    for change in changes {
        let mut machine = Machine::new(World { waits: true });
        machine.run_until("only the claim is left", |machine| machine.has_tried("RecordVolumeInstance"));
        machine.tick();
        machine.with_story(|world, outside| {
            world.waits = false;
            change(outside);
            // The state of another volume must not decide.
            add_claim(outside, "other", "node8", true);
        });

        machine.tick();
        assert!(machine.has_tried("ReplaceClaim") && machine.shows("is not expendable any more"));
        assert!(machine.with_story(|_, outside| is_intact(outside, "cache")));
    }
}

#[test]
fn a_claim_that_its_stateful_set_has_made_again_stays() {
    let mut machine = Machine::new(World::default());
    machine.run_until("the claim is deleted", |machine| machine.has_tried("ReplaceClaim"));
    machine.with_story(|_, outside| outside.api.put(CACHE, json!({ "metadata": { "uid": "new" } })));

    machine.run_until("the volume is gone", Machine::is_at_goal);
    assert!(machine.with_story(|_, outside| outside.api.get(CACHE)["metadata"]["uid"] == "new"));
}

#[test]
fn a_claim_that_a_person_has_deleted_is_not_replaced_and_keeps_its_pod() {
    let mut machine = Machine::new(World::default());
    machine.with_story(|_, outside| {
        outside.api.merge(CACHE, &json!({ "metadata": { "deletionTimestamp": "2026-12-19T21:00:00Z" } }))
    });

    machine.run_until("its last step", |machine| machine.has_tried("RecordVolumeInstance"));
    assert!(machine.effects().iter().all(|call| !call.contains("cache")));
}

#[test]
fn no_step_is_repeated_from_the_list_that_it_has_outdated() {
    let mut machine = Machine::new(World::default());
    machine.run_until("all steps are taken", Machine::is_at_goal);

    let effects = machine.effects();
    for write in ["PATCH /api/v1/nodes/node2", "PATCH /api/v1/persistentvolumes/data"] {
        assert_eq!(effects.iter().filter(|call| *call == write).count(), 1, "{write} in {effects:?}");
    }
}
