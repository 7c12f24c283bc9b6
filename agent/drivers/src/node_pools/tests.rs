//! The search for outdated Nodes, and the requests that a large cluster costs.

use muster_core::config::Settings;
use muster_core::config::pools::{AGENTS, POOL_LABEL, Pool, STARTUP_TAINT};
use muster_core::ledger::Record;
use muster_core::types::labels::APPLIED;
use muster_kube::NODE_ARGUMENTS;
use muster_sys::edge::http::HttpResponse;
use serde_json::{Value, json};

use super::*;
use muster_daemon::engine::testing::{Expected, Idle, Machine, Outside, Request, Story, TICK, reply};

#[test]
fn the_search_passes_over_deleted_nodes_and_pauses_longer_in_a_larger_cluster() {
    let machine = Machine::new(Idle(|_, _| None));
    let deleted = json!({ "metadata": { "deletionTimestamp": "2026-12-19T21:00:00Z" } });
    machine.with_story(|_, outside| outside.api.put("/api/v1/nodes/node4", deleted));
    machine.call_engine(async |real, _| {
        let pool = Pool { labels: [("tier".to_owned(), "work".to_owned())].into(), taints: Vec::new() };
        let wanted = Wanted { pools: [(AGENTS, pool)].into(), ..Wanted::default() };
        let mut search = Search {
            reader: real.context().reader(),
            wanted: watch::channel(wanted).1,
            recheck_count: Arc::default(),
        };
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

#[test]
fn a_server_whose_pools_are_in_doubt_changes_only_new_nodes() {
    let wanted = Wanted { is_for_new_nodes_only: true, ..Wanted::default() };
    let is_changed = |annotations: Value, taint: &str| {
        let metadata = json!({ "name": "a", "uid": "a", "resourceVersion": "1", "annotations": annotations });
        let taints = [json!({ "key": taint.trim_end_matches(":NoSchedule"), "effect": "NoSchedule" })];
        let node: NodeInfo =
            serde_json::from_value(json!({ "metadata": metadata, "spec": { "taints": taints } })).unwrap();
        wanted.for_node(&node).is_some()
    };

    assert!(is_changed(json!({}), "own") && is_changed(json!({ APPLIED: "{}" }), STARTUP_TAINT));
    assert!(!is_changed(json!({ APPLIED: "{}" }), "own"));
}

const WORKERS: usize = 1_000;

/// A large pool gets a taint. Each of its Nodes runs a pod that selects the pool, and does not tolerate the taint.
struct LargePool {
    has_pods: bool,
}

fn count_effect(outside: &Outside, effect: &str) -> usize {
    outside
        .api
        .list("/api/v1/nodes")
        .iter()
        .filter(|node| node["spec"]["taints"][0]["effect"] == effect)
        .count()
}

impl Story for LargePool {
    type Driver = PoolDriver;
    const STEPS: &[Expected] = &[];

    fn list() -> Vec<Self> {
        Vec::new()
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let worker = json!({
            "metadata": { "labels": { POOL_LABEL: "web" }, "annotations": { NODE_ARGUMENTS: "[\"agent\"]" } },
            "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        for number in 0..WORKERS {
            outside.api.put(&format!("/api/v1/nodes/w{number}"), worker.clone());
        }
    }

    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        settings.pools =
            [("web", Pool { taints: vec!["web:NoExecute".to_owned()], ..Pool::default() })].into();
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        let (_, node) = request.uri().query()?.split_once("spec.nodeName%3D")?;
        let metadata = json!({ "name": node, "namespace": "shop", "uid": node, "resourceVersion": "1" });
        let pod = json!({ "metadata": metadata, "spec": { "nodeName": node, "nodeSelector": { POOL_LABEL: "web" } } });
        let pods = Vec::from_iter((self.has_pods && !node.is_empty()).then_some(pod));
        Some(reply(200, json!({ "items": pods })))
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        if self.has_pods {
            // The last Node must stay open, or the pods could start nowhere.
            count_effect(outside, "NoSchedule") == WORKERS - 1
                && count_effect(outside, "PreferNoSchedule") == 1
        } else {
            count_effect(outside, "NoExecute") == WORKERS
        }
    }

    fn is_safe(&self, _: &Outside) -> bool {
        true
    }
}

/// Since the last call: the reads of Nodes, of volumes and of pods, and the writes of workers.
fn count_requests(machine: &Machine<LargePool>) -> [usize; 4] {
    let requests = machine.with_story(|_, outside| std::mem::take(&mut outside.requests));
    ["GET /api/v1/nodes", "GET /api/v1/persistentvolumes", "GET /api/v1/pods", "PATCH /api/v1/nodes/w"]
        .map(|start| requests.iter().filter(|request| request.starts_with(start)).count())
}

#[test]
fn a_large_pool_costs_three_requests_for_each_node_and_then_a_fixed_number() {
    let mut machine = Machine::new(LargePool { has_pods: true });
    machine.run_until("every Node has the taint", Machine::is_at_goal);
    let [nodes, volumes, pods, writes] = count_requests(&machine);
    assert_eq!([nodes, volumes, writes], [2, 2, WORKERS], "one search and one pass of changes");
    assert!(pods <= 2 * (WORKERS + 1), "{pods}");

    for _ in 0..LONGEST_INTERVAL.as_secs() * 3 / 2 / TICK.as_secs() {
        machine.tick();
    }
    assert_eq!(count_requests(&machine), [2, 2, 2 * (MAX_RECHECKS + 1), 0], "two searches");

    machine.with_story(|story, _| story.has_pods = false);
    machine.run_until("every taint is complete", Machine::is_at_goal);
    assert_eq!(count_requests(&machine)[3], WORKERS);
}
