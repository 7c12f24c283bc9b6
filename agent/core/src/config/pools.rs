//! Node pools: the labels and taints that a Node gets from its role and from the pool that its machine names.
//!
//! **A machine gains nothing by naming a pool.** Every worker can name any pool, so a named pool has no label that
//! Kubernetes reserves for administrators. Only the pools of the two roles may have those.

use std::collections::BTreeMap;

use serde_json::Value;

/// The pools of the two roles. Every Node is in one of them.
pub const SERVERS: &str = "servers";
pub const AGENTS: &str = "agents";
/// The label with which a kubelet names its pool. It is outside `muster.internal/`, where no kubelet may write.
pub const POOL_LABEL: &str = "node.muster.internal/pool";
/// Keeps pods off a new Node until a server has given it the labels and taints of its pools. The kubelet does not
/// register these labels and taints itself, because k3s would then have to restart for each change.
pub const STARTUP_TAINT: &str = "muster.internal/uninitialized:NoSchedule";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pool {
    pub labels: BTreeMap<String, String>,
    /// As `kubectl taint` takes them.
    pub taints: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pools {
    pub by_name: BTreeMap<String, Pool>,
    pub source: PoolSource,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PoolSource {
    /// The cluster's stored settings, which are the same on every machine.
    #[default]
    Cluster,
    /// This machine's files, because the cluster stores no pools. An adopted cluster imports no settings.
    OwnFiles,
}

impl<const N: usize> From<[(&str, Pool); N]> for Pools {
    fn from(pools: [(&str, Pool); N]) -> Self {
        Self {
            by_name: pools.map(|(name, pool)| (name.to_owned(), pool)).into(),
            source: PoolSource::Cluster,
        }
    }
}

impl Pools {
    /// The pool that a machine names. `None` for a role's pool, so that an agent cannot get the servers' labels.
    pub fn find_named(&self, name: &str) -> Option<&Pool> {
        if is_role_pool(name) { None } else { self.by_name.get(name) }
    }

    pub fn list_names(&self) -> Vec<&str> {
        self.by_name.keys().map(String::as_str).filter(|name| !is_role_pool(name)).collect()
    }

    /// The labels and taints of one Node. Its named pool wins over its role's: the named pool's taints come first,
    /// because the first of two conflicting taints is applied.
    pub fn for_node(&self, is_server: bool, name: Option<&str>) -> Pool {
        self.for_role(if is_server { SERVERS } else { AGENTS }, name)
    }

    pub fn for_agent(&self, name: Option<&str>) -> Pool {
        self.for_role(AGENTS, name)
    }

    fn for_role(&self, role: &str, name: Option<&str>) -> Pool {
        let mut merged = self.by_name.get(role).cloned().unwrap_or_default();
        if let Some(named) = name.and_then(|name| self.find_named(name)) {
            merged.labels.extend(named.labels.clone());
            merged.taints = [named.taints.clone(), merged.taints].concat();
        }
        merged
    }
}

pub fn is_role_pool(name: &str) -> bool {
    name == SERVERS || name == AGENTS
}

/// For a setting `pools.NAME.KEY`, the pool whose k3s must restart when it changes. `None` for labels and taints.
pub fn find_restarted_pool(setting: &str) -> Option<&str> {
    let (pool, key) = setting.strip_prefix("pools.")?.split_once('.')?;
    (!is_applied_through_api(key)).then_some(pool)
}

/// Whether Muster applies a key of `[pools.NAME]` to the Node through the API. All other keys are flags of k3s.
pub fn is_applied_through_api(key: &str) -> bool {
    matches!(super::k3s_flags::plain_key(key), "labels" | "taints")
}

/// Takes [`STARTUP_TAINT`] out of k3s's flags before they are compared. It matters only to a Node that does not exist
/// yet, so it is never a reason to restart k3s.
pub fn ignore_startup_taint(flags: &mut BTreeMap<String, Value>) {
    let Some(Value::Array(taints)) = flags.get_mut("node-taint") else { return };
    if *taints == [STARTUP_TAINT] {
        flags.remove("node-taint");
    } else {
        taints.retain(|taint| *taint != STARTUP_TAINT);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pool(label: &str, taint: &str) -> Pool {
        Pool { labels: [("tier".to_owned(), label.to_owned())].into(), taints: vec![taint.to_owned()] }
    }

    #[test]
    fn a_named_pool_adds_to_that_of_the_role_and_no_agent_can_name_the_servers() {
        let all = [(SERVERS, pool("control", "s")), (AGENTS, pool("work", "a")), ("gpu", pool("gpu", "g"))];
        let pools = Pools::from(all);

        let promoted = pools.for_node(true, Some("gpu"));
        assert_eq!(promoted.labels["tier"], "gpu");
        assert_eq!(promoted.taints, ["g", "s"]);
        for name in [None, Some(SERVERS), Some("unknown")] {
            assert_eq!(pools.for_node(false, name), pool("work", "a"), "{name:?}");
        }
    }

    #[test]
    fn only_a_flag_restarts_a_pool() {
        assert_eq!(find_restarted_pool("pools.gpu.kubelet-arg"), Some("gpu"));
        for name in ["pools.gpu.labels", "pools.gpu.taints+", "k3s.agent-config.v"] {
            assert_eq!(find_restarted_pool(name), None, "{name}");
        }
    }

    #[test]
    fn the_startup_taint_is_no_change_of_the_flags() {
        for (with, without) in [
            (json!({ "node-taint": [STARTUP_TAINT] }), json!({})),
            (
                json!({ "node-taint": ["a:NoSchedule", STARTUP_TAINT] }),
                json!({ "node-taint": ["a:NoSchedule"] }),
            ),
            (json!({ "node-taint": [] }), json!({ "node-taint": [] })),
        ] {
            let mut flags = serde_json::from_value(with).unwrap();
            ignore_startup_taint(&mut flags);
            assert_eq!(json!(flags), without);
        }
    }
}
