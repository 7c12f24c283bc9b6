//! The search for outdated Nodes, and a machine's check of its own Node.

use muster_core::config::pools::{AGENTS, Pool};
use serde_json::json;

use super::*;
use muster_daemon::engine::testing::{Idle, Machine};

#[test]
fn the_search_passes_over_deleted_nodes_and_pauses_longer_in_a_larger_cluster() {
    let machine = Machine::new(Idle(|_, _| None));
    let deleted = json!({ "metadata": { "deletionTimestamp": "2026-12-19T21:00:00Z" } });
    machine.with_story(|_, outside| outside.api.put("/api/v1/nodes/node4", deleted));
    machine.call_engine(async |real, _| {
        let pool = Pool { labels: [("tier".to_owned(), "work".to_owned())].into(), taints: Vec::new() };
        let wanted = Wanted { pools: Pools([(AGENTS.to_owned(), pool)].into()), ..Wanted::default() };
        let mut search = Search { reader: real.context().reader(), wanted: watch::channel(wanted).1 };
        let output = Probe::<Search>::new(&Default::default()).output;
        assert_eq!(search.read(&output).await, Duration::from_secs(6));
        assert_eq!(output.peek(Clone::clone), ["node1", "node2", "node3"]);
    });
}

#[test]
fn only_a_conflict_is_no_failure() {
    let refuse = |status| KubeError::Status { what: String::new(), status, message: String::new() }.into();
    assert!(is_conflict(&refuse(409)) && !is_conflict(&refuse(403)));
}
