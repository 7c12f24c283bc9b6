//! A worker of the pool `gpu` is new, or its pool has changed. An operator has labelled and tainted it, too.

use muster_core::config::Settings;
use muster_core::config::pools::{POOL_LABEL, Pool, STARTUP_TAINT};
use muster_core::ledger::Record;
use muster_core::types::labels::APPLIED;
use muster_kube::NODE_ARGUMENTS;
use serde_json::json;

use muster_daemon::engine::testing::Need::{Answers, Lease};
use muster_daemon::engine::testing::{Expected, Outside, Story, survives_every_fault};

const NODE: &str = "/api/v1/nodes/node4";

enum World {
    New,
    Changed,
}

fn list_taints(outside: &Outside) -> Vec<&str> {
    let taints = outside.api.get(NODE)["spec"]["taints"].as_array().into_iter().flatten();
    taints.filter_map(|taint| taint["key"].as_str()).collect()
}

impl Story for World {
    type Driver = super::PoolDriver;
    const STEPS: &[Expected] = &[Expected::new("UpdateNodes", &[Lease, Answers]).also_in_pause()];

    fn list() -> Vec<Self> {
        vec![Self::New, Self::Changed]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let mut metadata = json!({ "labels": { POOL_LABEL: "gpu", "own": "1" }, "annotations": { NODE_ARGUMENTS: "[\"agent\"]" } });
        let mut taint = STARTUP_TAINT.trim_end_matches(":NoSchedule");
        if let Self::Changed = self {
            let record = json!({ "labels": { "old": "1" }, "taints": ["old:NoSchedule"], "flags": {} });
            metadata["annotations"][APPLIED] = json!(record.to_string());
            metadata["labels"]["old"] = json!("1");
            taint = "old";
        }
        let taints = ["own", taint].map(|key| json!({ "key": key, "effect": "NoSchedule" }));
        outside.api.put(NODE, json!({ "metadata": metadata, "spec": { "taints": taints } }));
    }

    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        let labels = [("new".to_owned(), "1".to_owned())].into();
        settings.pools = [("gpu", Pool { labels, taints: vec!["new:NoSchedule".to_owned()] })].into();
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        outside.api.get(NODE)["metadata"]["labels"] == json!({ POOL_LABEL: "gpu", "own": "1", "new": "1" })
            && list_taints(outside) == ["own", "new"]
    }

    /// The operator's marks stay, and the Node is never open to every pod.
    fn is_safe(&self, outside: &Outside) -> bool {
        outside.api.get(NODE)["metadata"]["labels"]["own"] == "1"
            && matches!(list_taints(outside)[..], ["own", _])
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
