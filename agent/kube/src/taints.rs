//! The taints of a machine that changes its role. The kubelet applies `node-taint` only when it registers a Node,
//! and such a machine keeps its Node.

use std::collections::BTreeMap;

use muster_config::items;
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::plain_key;
use serde_json::{Value, json};

use super::objects::node::{Node, Taint};

/// The patch that gives a Node the servers' taints, and removes those that only agents have. Others write the
/// list too, so the patch names the version that was read.
pub fn for_a_server(node: &Node, settings: &K3sSettings) -> Value {
    exchange(node, &settings.agent_config, &settings.server_config)
}

pub(super) fn for_an_agent(node: &Node, settings: &K3sSettings) -> Value {
    exchange(node, &settings.server_config, &settings.agent_config)
}

fn exchange(node: &Node, old_role: &BTreeMap<String, Value>, new_role: &BTreeMap<String, Value>) -> Value {
    let configured = |keys: &BTreeMap<String, Value>| -> Vec<Taint> {
        let lists = keys.iter().filter(|(key, _)| plain_key(key) == "node-taint").map(|(_, value)| value);
        lists
            .flat_map(items)
            .filter_map(Value::as_str)
            .flat_map(|text| text.split(','))
            .filter_map(parse)
            .collect()
    };
    let (new, old) = (configured(new_role), configured(old_role));
    let is_configured =
        |taint: &&Taint| new.iter().chain(&old).any(|one| one.key == taint.key && one.effect == taint.effect);
    let others = node.spec.taints.iter().filter(|taint| !is_configured(taint));
    let taints: Vec<&Taint> = others.chain(&new).collect();
    json!({ "metadata": { "resourceVersion": node.metadata.resource_version }, "spec": { "taints": taints } })
}

/// `key=value:Effect` or `key:Effect`.
fn parse(text: &str) -> Option<Taint> {
    let (name, effect) = text.trim().rsplit_once(':')?;
    Some(match name.split_once('=') {
        Some((key, value)) => Taint::new(key, Some(value), effect),
        None => Taint::new(name, None, effect),
    })
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;

    use super::*;
    use crate::objects::testing::stored;

    #[test]
    fn a_promoted_worker_exchanges_the_agents_taints_for_the_servers_and_keeps_all_others() {
        let mut k3s = settings(&[]).k3s;
        k3s.server_config
            .insert("node-taint".into(), json!(["control-plane=true:NoSchedule,slow:PreferNoSchedule"]));
        k3s.agent_config.insert("node-taint+".into(), json!("spot:NoExecute"));
        let by_hand = json!({ "key": "gpu", "value": "a", "effect": "NoSchedule" });
        let node = json!({ "spec": { "taints": [{ "key": "spot", "effect": "NoExecute" }, by_hand] } });
        let patch = for_a_server(&stored(node), &k3s);
        let control_plane = json!({ "key": "control-plane", "value": "true", "effect": "NoSchedule" });
        let wanted = json!([by_hand, control_plane, { "key": "slow", "effect": "PreferNoSchedule" }]);
        assert_eq!(patch["spec"]["taints"], wanted);
        assert_eq!(
            for_a_server(&stored(patch), &k3s)["spec"]["taints"],
            wanted,
            "a repetition changes nothing"
        );
    }
}
