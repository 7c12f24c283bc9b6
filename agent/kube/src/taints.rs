//! The taints of a machine that changes its role. The kubelet applies `node-taint` only when it registers a Node,
//! and such a machine keeps its Node.

use std::collections::BTreeMap;

use muster_config::items;
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::plain_key;
use serde_json::{Value, json};

/// The patch that gives a Node the servers' taints, and removes those that only agents have. Others write the
/// list too, so the patch names the version that was read.
pub fn for_a_server(node: &Value, settings: &K3sSettings) -> Value {
    exchange(node, &settings.agent_config, &settings.server_config)
}

pub(super) fn for_an_agent(node: &Value, settings: &K3sSettings) -> Value {
    exchange(node, &settings.server_config, &settings.agent_config)
}

fn exchange(node: &Value, old_role: &BTreeMap<String, Value>, new_role: &BTreeMap<String, Value>) -> Value {
    let configured = |keys: &BTreeMap<String, Value>| -> Vec<Value> {
        let lists = keys.iter().filter(|(key, _)| plain_key(key) == "node-taint").map(|(_, value)| value);
        lists
            .flat_map(items)
            .filter_map(Value::as_str)
            .flat_map(|text| text.split(','))
            .filter_map(parse)
            .collect()
    };
    let (new, old) = (configured(new_role), configured(old_role));
    let is_configured = |taint: &&Value| {
        new.iter().chain(&old).any(|one| one["key"] == taint["key"] && one["effect"] == taint["effect"])
    };
    let others =
        node["spec"]["taints"].as_array().into_iter().flatten().filter(|taint| !is_configured(taint));
    let taints: Vec<&Value> = others.chain(&new).collect();
    json!({ "metadata": { "resourceVersion": node["metadata"]["resourceVersion"] }, "spec": { "taints": taints } })
}

/// `key=value:Effect` or `key:Effect`.
fn parse(text: &str) -> Option<Value> {
    let (name, effect) = text.trim().rsplit_once(':')?;
    Some(match name.split_once('=') {
        Some((key, value)) => json!({ "key": key, "value": value, "effect": effect }),
        None => json!({ "key": name, "effect": effect }),
    })
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;

    use super::*;

    #[test]
    fn a_promoted_worker_exchanges_the_agents_taints_for_the_servers_and_keeps_all_others() {
        let mut k3s = settings(&[]).k3s;
        k3s.server_config
            .insert("node-taint".into(), json!(["control-plane=true:NoSchedule,slow:PreferNoSchedule"]));
        k3s.agent_config.insert("node-taint+".into(), json!("spot:NoExecute"));
        let by_hand = json!({ "key": "gpu", "value": "a", "effect": "NoSchedule" });
        let node = json!({ "spec": { "taints": [{ "key": "spot", "effect": "NoExecute" }, by_hand] } });
        let patch = for_a_server(&node, &k3s);
        let control_plane = json!({ "key": "control-plane", "value": "true", "effect": "NoSchedule" });
        let wanted = json!([by_hand, control_plane, { "key": "slow", "effect": "PreferNoSchedule" }]);
        assert_eq!(patch["spec"]["taints"], wanted);
        assert_eq!(for_a_server(&patch, &k3s)["spec"]["taints"], wanted, "a repetition changes nothing");
    }
}
