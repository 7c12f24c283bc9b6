//! The survey of node 1 runs against an API with three servers.

use muster_core::control_loop::{ClusterOps, DrainFor};
use muster_core::decide::Drains;
use muster_core::decide::heal::LeaveRequest;
use muster_core::decide::testing::{address, heal_of};
use muster_core::types::labels::{CORDONED, DESTROYED, ORDER, OUT_OF_SERVICE};
use muster_sys::edge::http::HttpResponse;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;
use crate::engine::RealWorld;
use crate::engine::testing::{Idle, Machine, Outside, Request, reply};

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/muster";
const NODE_2: &str = "/api/v1/nodes/node2";
const POD: &str = "/api/v1/namespaces/shop/pods/web";

/// The API is down while the file `down` exists. A pod's label `eviction` says how that ends.
fn answer(outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
    if outside.has("down") {
        return Some(reply(500, "etcdserver: no leader"));
    }
    if !request.uri().path().ends_with("/eviction") {
        return None;
    }
    let label = outside.api.get(POD)["metadata"]["labels"]["eviction"].clone();
    if label == "refused" {
        return Some(reply(429, json!({ "message": "the budget forbids it" })));
    }
    if label != "slow" && request.uri().query().is_none() {
        outside.api.remove(POD);
    }
    Some(reply(201, "{}"))
}

fn build_cluster() -> Machine<Idle> {
    let machine = Machine::new(Idle(answer));
    for number in 1..=3 {
        let server = json!({
            "metadata": { "labels": { "node-role.kubernetes.io/etcd": "true" } },
            "status": { "addresses": [{ "type": "InternalIP", "address": address(number) }] },
        });
        machine.with_story(|_, outside| outside.api.merge(&format!("/api/v1/nodes/node{number}"), &server));
    }
    machine
}

fn ask_servers() -> SurveyInput {
    SurveyInput { member_addresses: (1..=3).map(address).collect(), ..SurveyInput::default() }
}

fn start(real: &mut RealWorld, questions: SurveyInput) {
    let surveyor = real.surveyor();
    real.healing.survey.run_if(true, surveyor, questions);
}

/// The half second keeps it apart from the rounds.
async fn read_after(real: &RealWorld, seconds: u64) -> SurveyReading {
    sleep(Duration::from_millis(1_000 * seconds + 500)).await;
    real.healing.survey.read(clock::now())
}

fn list_names(reading: &SurveyReading) -> Vec<&str> {
    reading.nodes.yes().unwrap().iter().map(|node| node.name.as_str()).collect()
}

fn count_requests(machine: &Machine<Idle>, call: &str) -> usize {
    machine.with_story(|_, outside| outside.requests.iter().filter(|one| *one == call).count())
}

#[test]
fn a_server_takes_a_free_lease_and_reads_the_servers_and_the_nodes_that_muster_has_marked() {
    let machine = build_cluster();
    machine.with_story(|_, outside| {
        let cordoned = json!({ "metadata": { "labels": { CORDONED: "muster" } } });
        outside.api.put("/api/v1/nodes/node4", cordoned);
        outside.api.put("/api/v1/nodes/node5", json!({}));
        outside.api.put("/api/v1/nodes/node6", json!({}));
    });

    machine.call_engine(async |real, _| {
        start(
            real,
            SurveyInput { member_names: ["node5".to_owned(), String::new()].into(), ..ask_servers() },
        );
        let reading = read_after(real, 20).await;
        assert!(
            is_held_here(&reading.lease)
                && is_held_here(&real.healing.survey.lease())
                && !is_held_here(&reading.turn)
        );
        assert_eq!(list_names(&reading), ["node1", "node2", "node3", "node4", "node5"]);
        assert_eq!(reading.reach, [2, 3].map(|number| (address(number), Reach::Serves)).into());
        assert_eq!(reading.census.unwrap().names.len(), 6);

        start(real, SurveyInput { turn_wanted: true, ..ask_servers() });
        assert!(is_held_here(&read_after(real, 3).await.turn));

        real.healing.survey.stop();
        let reading = real.healing.survey.read(clock::now());
        assert!(!is_held_here(&reading.lease) && reading.nodes.yes().is_none() && reading.census.is_none());
    });
    machine.with_story(|_, outside| assert_eq!(outside.api.get(LEASE)["spec"]["leaseTransitions"], 0));
}

#[test]
fn the_lease_of_another_server_is_taken_only_after_it_has_expired() {
    let machine = build_cluster();
    let renew = |time: i64| {
        let spec = json!({ "holderIdentity": "other", "renewTime": clock::utc(time) + ".000000Z", "leaseTransitions": 4 });
        machine.with_story(|_, outside| outside.api.put(LEASE, json!({ "spec": spec })));
    };

    machine.call_engine(async |real, _| {
        start(real, ask_servers());
        for time in 0..3 {
            renew(time);
            let reading = read_after(real, 10).await;
            assert_eq!(reading.lease, Known::Yes(LeaseHolder { id: "other".into(), until: None }));
            assert!(reading.census.is_none());
        }
        assert!(is_held_here(&read_after(real, 12).await.lease));
        machine.with_story(|_, outside| assert_eq!(outside.api.get(LEASE)["spec"]["leaseTransitions"], 5));

        renew(9);
        let reading = read_after(real, 3).await;
        assert!(!is_held_here(&reading.lease) && reading.census.is_none());
    });
}

#[test]
fn without_the_api_the_lease_and_the_nodes_are_unknown() {
    let machine = build_cluster();
    machine.call_engine(async |real, _| {
        start(real, ask_servers());
        assert!(is_held_here(&read_after(real, 3).await.lease));

        machine.with_story(|_, outside| outside.write("down", ""));
        let reading = read_after(real, 3).await;
        assert!(matches!((reading.lease, reading.nodes), (Known::Unknown(_), Known::Unknown(_))));
        assert_eq!(reading.reach[&address(2)], Reach::Answers);
    });
}

#[test]
fn the_rounds_are_frequent_only_while_something_is_wrong() {
    let silent = json!({ "conditions": [{ "type": "Ready", "status": "Unknown" }] });
    let no_server = json!({ "labels": { "node-role.kubernetes.io/etcd": null } });

    for (change, is_steady) in [
        (json!({}), true),
        (json!({ "status": silent }), false),
        (json!({ "metadata": no_server }), false),
        (json!({ "metadata": { "labels": { CORDONED: "muster" } } }), false),
        (json!({ "metadata": { "labels": { ORDER: "reboot" } } }), false),
        (json!({ "metadata": { "deletionTimestamp": "2026-12-19T21:00:00Z" } }), false),
    ] {
        let machine = build_cluster();
        machine.with_story(|_, outside| outside.api.merge(NODE_2, &change));
        assert_eq!(count_rounds(&machine), if is_steady { 3 } else { 7 }, "{change}");
    }
}

#[test]
fn the_nodes_of_replaced_and_destroyed_machines_do_not_keep_the_rounds_frequent() {
    let silent = json!({ "conditions": [{ "type": "Ready", "status": "Unknown" }] });
    let freed = json!({ "taints": [{ "key": OUT_OF_SERVICE, "effect": "NoExecute" }] });

    for node in [
        json!({ "metadata": { "labels": { "node-role.kubernetes.io/etcd": "true" } }, "status": silent }),
        json!({ "metadata": { "labels": { DESTROYED: "true" } }, "spec": freed, "status": silent }),
    ] {
        let machine = build_cluster();
        machine.with_story(|_, outside| outside.api.put("/api/v1/nodes/node4", node.clone()));
        assert_eq!(count_rounds(&machine), 3, "{node}");
    }
}

/// In the first six and a half seconds.
fn count_rounds(machine: &Machine<Idle>) -> usize {
    machine.call_engine(async |real, _| {
        start(real, ask_servers());
        read_after(real, 6).await;
    });
    count_requests(machine, &format!("GET {LEASE}"))
}

#[test]
fn a_census_is_taken_each_minute_only_if_a_machine_may_be_gone() {
    for (misses_machines, forgets_agents, censuses) in [(false, false, 1), (true, false, 2), (false, true, 2)]
    {
        let machine = build_cluster();
        machine.call_engine(async |real, _| {
            start(
                real,
                SurveyInput {
                    may_have_machine_without_node: misses_machines,
                    deletes_dead_agents: forgets_agents,
                    ..SurveyInput::default()
                },
            );
            read_after(real, 70).await;
        });
        assert_eq!(count_requests(&machine, "GET /api/v1/nodes?limit=50"), 1, "the cache is filled once");
        assert_eq!(count_requests(&machine, "GET /api/v1/nodes?limit=1"), censuses - 1);
    }
}

#[test]
fn a_reading_shows_the_last_remedy_or_says_that_it_is_older() {
    let machine = build_cluster();
    let silent = json!({ "status": { "conditions": [{ "type": "Ready", "status": "Unknown" }] } });
    machine.with_story(|_, outside| outside.api.merge(NODE_2, &silent));

    machine.call_engine(async |real, _| {
        start(real, ask_servers());
        assert!(!read_after(real, 0).await.predates_remedy);
        real.healing.survey.record_remedy();

        for (is_deleted, nodes) in [(false, 3), (true, 2)] {
            real.healing.survey.amend_census("node2", is_deleted);
            let reading = real.healing.survey.read(clock::now());
            let census = reading.census.as_ref().unwrap();
            assert!(reading.predates_remedy && census.silent.is_empty());
            assert_eq!(census.names.len(), nodes);
            assert_eq!((list_names(&reading).len(), list_names(&reading)[0]), (nodes, "node1"));
        }
        assert!(!read_after(real, 3).await.predates_remedy);
    });
}

fn put_pod(machine: &Machine<Idle>, eviction: &str, has_controller: bool) {
    let owner = json!({ "kind": "ReplicaSet", "name": "web", "controller": has_controller });
    let metadata: Value = json!({ "labels": { "eviction": eviction }, "ownerReferences": [owner] });
    let pod = json!({ "metadata": metadata, "spec": { "nodeName": "node1" } });
    machine.with_story(|_, outside| outside.api.put(POD, pod));
}

async fn drain(real: &mut RealWorld, purpose: DrainFor) -> Drains {
    let node = ClusterOps::node(real, "node1").await.yes().cloned().unwrap();
    for begins in [true, false] {
        let surveyor = real.surveyor();
        assert_eq!(
            real.healing.survey.drainer.drain(surveyor, &node, purpose, Duration::from_secs(2)),
            begins
        );
    }
    assert_eq!(real.healing.survey.drainer.read_drains(clock::now()).draining.as_deref(), Some("node1"));

    sleep(Duration::from_secs(20)).await;
    real.healing.survey.drainer.read_drains(clock::now())
}

#[test]
fn a_drain_is_held_only_by_what_its_purpose_must_respect() {
    let by_person = || Some(LeaveRequest::new("a repair"));
    let reboot = |forced| DrainFor::Reboot { forced };

    for (purpose, leave, eviction, has_controller, held_by, stays) in [
        (DrainFor::Leave, by_person(), "prompt", true, None, false),
        (DrainFor::Leave, by_person(), "prompt", false, None, false),
        (DrainFor::Leave, by_person(), "slow", true, None, true),
        (DrainFor::Leave, by_person(), "refused", true, Some("the budget forbids it"), true),
        (DrainFor::Leave, Some(LeaveRequest::unattended("its end")), "refused", true, None, true),
        (reboot(false), None, "prompt", true, None, false),
        (reboot(false), None, "prompt", false, Some("no controller"), true),
        (reboot(false), None, "refused", true, Some("the budget forbids it"), true),
        (reboot(true), None, "prompt", false, None, true),
        (reboot(true), by_person(), "refused", true, None, true),
    ] {
        let case = format!("{purpose:?}, {leave:?}, {eviction}, {has_controller}");
        let mut machine = build_cluster();
        put_pod(&machine, eviction, has_controller);
        heal_of(machine.scene()).requests.leave = leave;

        let drains = machine.call_engine(async |real, seen| {
            real.healing.survey.drainer.follow_leave(seen, &[]);
            drain(real, purpose).await
        });
        let cause = drains.blocked.get("node1").map_or("", |held| held.cause.as_str());
        assert_eq!((drains.drained.is_some(), &drains.draining), (held_by.is_none(), &None), "{case}");
        assert!(cause.contains(held_by.unwrap_or_default()), "{case}: {cause}");
        assert_eq!(machine.with_story(|_, outside| outside.api.has(POD)), stays, "{case}");
    }
}

#[test]
fn a_machine_that_can_wait_repeats_its_drain_until_a_slow_pod_has_ended() {
    let machine = build_cluster();
    put_pod(&machine, "slow", true);

    machine.call_engine(async |real, _| {
        real.healing.survey.drainer.can_wait = true;
        for earlier in 0..2 {
            let drains = drain(real, DrainFor::Leave).await;
            assert!(drains.drained.is_none() && drains.blocked["node1"].cause.contains("grace period"));
            assert_eq!(drains.blocked["node1"].earlier_attempts, earlier);
        }

        machine.with_story(|_, outside| outside.api.remove(POD));
        assert!(drain(real, DrainFor::Leave).await.blocked.is_empty());
        for (name, is_drained) in [("node2", true), ("node1", false)] {
            real.healing.survey.drainer.forget_drain(name);
            assert_eq!(real.healing.survey.drainer.is_drained("node1"), is_drained);
        }
    });
}

#[test]
fn a_machine_that_its_cloud_has_terminated_is_read_while_it_has_a_node() {
    let machine = build_cluster();
    machine.with_story(|_, outside| outside.api.put("/api/v1/nodes/node4", json!({})));
    machine.call_engine(async |real, _| {
        start(real, SurveyInput { terminated: ["node4".into(), "gone".into()].into(), ..ask_servers() });
        assert_eq!(list_names(&read_after(real, 10).await), ["node1", "node2", "node3", "node4"]);
    });
    assert_eq!(count_requests(&machine, "GET /api/v1/nodes/gone"), 0);
}

#[test]
fn only_a_healer_in_a_cloud_watches_the_kubelets() {
    for has_cloud in [true, false] {
        let machine = build_cluster();
        let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/node2";
        machine.with_story(|_, outside| outside.api.put(lease, json!({})));
        machine.call_engine(async |real, _| {
            start(real, SurveyInput { has_cloud, ..ask_servers() });
            assert_eq!(read_after(real, 20).await.overdue.contains("node2"), has_cloud);
        });
    }
}

#[test]
fn a_round_wakes_the_loop_only_if_it_has_found_a_change() {
    let machine = build_cluster();
    machine.call_engine(async |real, _| {
        let wake = Arc::default();
        let (mut survey, surveyor) =
            (Survey::new(&wake), Surveyor { wake: Arc::clone(&wake), ..real.surveyor() });
        let mut wakes_after = async |input: SurveyInput| {
            survey.run_if(true, surveyor.clone(), input);
            sleep(Duration::from_secs(7)).await;
            crate::engine::testing::is_woken(&wake).await
        };
        assert!(wakes_after(ask_servers()).await && !wakes_after(ask_servers()).await);
        assert!(wakes_after(SurveyInput::default()).await, "no server is probed any more");
        assert!(wakes_after(SurveyInput { turn_wanted: true, ..SurveyInput::default() }).await);

        machine.with_story(|_, outside| outside.api.remove(NODE_2));
        assert!(wakes_after(SurveyInput { turn_wanted: true, ..SurveyInput::default() }).await);
    });
}
