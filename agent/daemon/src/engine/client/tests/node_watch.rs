//! The cache of the Nodes never lacks a Node that exists, whatever happens to its watch.

use std::time::Duration;

use muster_kube::KubeReader;
use muster_sys::edge::http::HttpResponse;
use serde_json::json;
use tokio::time::sleep;

use crate::engine::testing::{Idle, Machine, Outside, Request, reply};

const NEW_NODE: &str = "/api/v1/nodes/node4";
const LIST: &str = "GET /api/v1/nodes?limit=50";

/// The file `fault` says what is wrong.
fn answer(outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
    let is_watch = request.uri().query()?.starts_with("watch=true");
    let expired = json!({ "type": "ERROR", "object": { "code": 410, "reason": "Expired" } });
    match outside.read("fault")?.as_str() {
        "no quorum" if !is_watch => Some(reply(500, "etcdserver: no leader")),
        "hangs" if is_watch => Some(reply(102, "")),
        "is silent" if is_watch => Some(reply(200, "")),
        "breaks" if is_watch => Some(reply(503, "")),
        "expires" if is_watch => Some(reply(200, format!("{expired}\n"))),
        _ => None,
    }
}

/// The names of the Nodes, or `None` if they are unknown.
async fn read_names(api: &KubeReader<'_>) -> Option<String> {
    let nodes = api.watched_nodes_as_written().await.ok()?;
    Some(Vec::from_iter(nodes.iter().map(|node| node.name.as_str())).join(" "))
}

fn count_lists(machine: &Machine<Idle>) -> usize {
    machine.with_story(|_, outside| outside.requests.iter().filter(|request| *request == LIST).count())
}

#[test]
fn the_nodes_are_listed_once_and_then_follow_the_watch() {
    let machine = Machine::new(Idle(answer));
    machine.call_api(async |api| {
        assert_eq!(read_names(api).await.unwrap(), "node1 node2 node3");
        machine.with_story(|_, outside| outside.api.put("/api/v1/nodes/node0", json!({})));
        assert_eq!(read_names(api).await.unwrap(), "node0 node1 node2 node3");

        sleep(Duration::from_secs(60)).await;
        machine.with_story(|_, outside| outside.api.remove("/api/v1/nodes/node2"));
        assert_eq!(read_names(api).await.unwrap(), "node0 node1 node3");
    });
    assert_eq!(count_lists(&machine), 1);
}

#[test]
fn a_reading_shows_the_change_that_this_process_has_just_made() {
    Machine::new(Idle(answer)).call_api(async |api| {
        read_names(api).await.unwrap();
        api.merge_node("node1", json!({ "metadata": { "labels": { "a": "1" } } }), None).await.unwrap();
        assert_eq!(api.watched_nodes_as_written().await.unwrap()[0].label("a"), Some("1"));
    });
}

#[test]
fn a_node_that_a_faulty_watch_has_missed_is_never_taken_for_absent() {
    const ALL: &str = "node1 node2 node3 node4";
    for fault in ["hangs", "is silent", "breaks", "expires"] {
        for seconds in [0, 5, 20] {
            let machine = Machine::new(Idle(answer));
            machine.call_api(async |api| {
                read_names(api).await.unwrap();
                machine.with_story(|_, outside| {
                    outside.write("fault", fault);
                    outside.api.put(NEW_NODE, json!({}));
                });
                sleep(Duration::from_secs(seconds)).await;

                assert!(read_names(api).await.is_none_or(|names| names == ALL), "it {fault} for {seconds} s");
                sleep(Duration::from_secs(1)).await;
                assert_eq!(read_names(api).await.as_deref(), Some(ALL), "the next reader lists them");
            });
        }
    }
}

#[test]
fn a_watch_that_hangs_is_given_up_although_the_number_of_nodes_is_right() {
    let machine = Machine::new(Idle(answer));
    machine.call_api(async |api| {
        read_names(api).await.unwrap();
        machine.with_story(|_, outside| {
            outside.write("fault", "hangs");
            outside.api.merge("/api/v1/nodes/node1", &json!({ "spec": { "unschedulable": true } }));
        });
        sleep(Duration::from_secs(14)).await;
        assert!(api.watched_nodes_as_written().await.unwrap()[0].is_unschedulable);
    });
}

#[test]
fn the_nodes_are_unknown_without_a_quorum_although_the_watch_goes_on() {
    let machine = Machine::new(Idle(answer));
    machine.call_api(async |api| {
        read_names(api).await.unwrap();
        machine.with_story(|_, outside| outside.write("fault", "no quorum"));
        assert_eq!(read_names(api).await, None);
    });
}
