//! Follows the Nodes that are not Ready, and for how long they have been so.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_core::status::StatusVitals;
use muster_core::types::Instant;
use muster_kube::NodeInfo;
use muster_sys::edge::clock;

use crate::engine::client::Reader;
use crate::engine::tasks::{Output, Sensor};

const INTERVAL: Duration = Duration::from_secs(30);
/// So that a finding ends soon after its Node has returned.
const INTERVAL_WHILE_DOWN: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default)]
pub(crate) struct NodesSeen {
    /// Whether the latest list has worked, or why not. `None` before the first one.
    pub(crate) check: Option<Result<(), String>>,
    not_ready: Vec<String>,
    /// How long each of them that is still expected back had been down at `listed_at`.
    down: BTreeMap<String, Duration>,
    listed_at: Instant,
}

impl NodesSeen {
    /// The time comes from the Node, so that a restart of Muster does not reset it. This machine's own timer covers a
    /// wrong clock, and a Node that changes between NotReady and Unknown.
    fn record(&mut self, now: Instant, now_unix: i64, nodes: &[NodeInfo]) {
        let earlier =
            std::mem::replace(self, Self { check: Some(Ok(())), listed_at: now, ..Self::default() });
        for node in nodes.iter().filter(|node| !node.is_ready()) {
            self.not_ready.push(node.name.clone());
            if node.is_being_deleted || node.is_out_of_service() {
                continue;
            }
            let seconds = node.ready_changed_unix.map_or(0, |since| now_unix.saturating_sub(since));
            let by_node = Duration::from_secs(seconds.try_into().unwrap_or(0));
            let watched = earlier.down.get(&node.name).map(|down| *down + (now - earlier.listed_at));
            self.down.insert(node.name.clone(), by_node.max(watched.unwrap_or_default()));
        }
    }

    /// The Nodes that were down stay so, because nothing says that they have returned.
    fn record_failure(&mut self, cause: String) {
        self.check = Some(Err(cause));
        self.not_ready.clear();
    }

    pub(crate) fn show(self, vitals: &mut StatusVitals) {
        vitals.not_ready = self.not_ready;
        vitals.down_seconds = self.down.into_iter().map(|(name, down)| (name, down.as_secs())).collect();
    }
}

pub(crate) struct NodeSensor(pub(crate) Reader);

impl NodeSensor {
    async fn list(&self) -> anyhow::Result<Arc<Vec<NodeInfo>>> {
        let api = self.0.kube().required("this server has no admin certificate yet")?;
        Ok(api.watched_nodes_as_written().await?)
    }
}

impl Sensor for NodeSensor {
    type Reading = NodesSeen;
    /// So that a list that hangs does not count as working.
    const MAX_AGE: Duration = Duration::from_secs(120);

    async fn read(&mut self, output: &Output<NodesSeen>) -> Duration {
        let listed = self.list().await;
        output.update(|seen| {
            match listed {
                Ok(nodes) => seen.record(clock::now(), clock::wall_seconds(), &nodes),
                Err(cause) => seen.record_failure(format!("{cause:#}")),
            }
            // No plan waits for this, so the loop is not woken.
            false
        });
        let is_all_well = output.peek(|seen| seen.down.is_empty() && seen.check == Some(Ok(())));
        if is_all_well { INTERVAL } else { INTERVAL_WHILE_DOWN }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::types::labels::OUT_OF_SERVICE;
    use serde_json::json;

    use super::*;
    use crate::engine::testing::{Idle, Machine};

    #[test]
    fn a_node_is_down_for_as_long_as_it_says_or_as_this_server_has_seen() {
        let machine = Machine::new(Idle(|_, _| None));
        machine.with_story(|_, outside| {
            let since = |time: &str| {
                let ready = json!({ "type": "Ready", "status": "Unknown", "lastTransitionTime": time });
                json!({ "status": { "conditions": [ready] } })
            };
            outside.api.put("/api/v1/nodes/long-gone", since("2001-01-01T00:00:00Z"));
            outside.api.put("/api/v1/nodes/wrong-clock", since("2999-01-01T00:00:00Z"));
            let taint = json!({ "key": OUT_OF_SERVICE, "effect": "NoExecute" });
            outside.api.put("/api/v1/nodes/given-up", json!({ "spec": { "taints": [taint] } }));
        });
        machine.call_engine(async |real, _| {
            assert_eq!(real.health.check_nodes(clock::now()), None);
            let reader = real.surveyor().into();
            real.health.nodes.run_if(true, || NodeSensor(reader));
            tokio::time::sleep(Duration::from_secs(21)).await;

            let vitals = real.vitals(clock::now());
            assert_eq!(real.health.check_nodes(clock::now()), Some(Ok(())));
            assert_eq!(vitals.not_ready, ["given-up", "long-gone", "wrong-clock"]);
            assert_eq!(vitals.down_seconds.len(), 2);
            assert!(vitals.down_seconds["long-gone"] > 86_400);
            assert_eq!(vitals.down_seconds["wrong-clock"], 20);
        });
    }
}
