//! Finds local volumes, which a node label (a "pin") ties to one machine. A "claim" is a PersistentVolumeClaim.

pub(crate) mod by_node;
pub mod recreate;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::NodeSelectorRequirement;
use muster_core::types::{Known, brief, chain};

use crate::NodeInfo;
use crate::objects::volume::Volume;
use crate::prelude::*;

pub const HOSTNAME: &str = "kubernetes.io/hostname";
pub const PROVISIONER: &str = "pv.kubernetes.io/provisioned-by";

pub fn volumes() -> Collection<Volume> {
    Collection::all()
}

impl KubeReader<'_> {
    /// The claims, as `namespace/name`, whose volumes only this machine can use.
    pub async fn local_volumes(&self, node: &NodeInfo) -> Known<Vec<String>> {
        let volumes = self.read_volumes_by_node().await.map_err(|error| chain(&error));
        Known::of_result("the volumes", volumes).map(|volumes| volumes.list_claims(node))
    }

    /// The node of each claim that has a local volume.
    pub async fn locate_local_claims(&self) -> Result<BTreeMap<String, String>, KubeError> {
        let volumes = self.list_pinned_volumes().await?;
        let nodes = self.all_nodes_as_written().await?;

        let in_use = volumes.iter().filter(|volume| !volume.is_released());
        let locate = |volume: &Volume| Some((full_claim_name(volume)?, find_machine(volume, &nodes)?.name));
        Ok(in_use.filter_map(locate).collect())
    }

    async fn list_pinned_volumes(&self) -> Result<Vec<Volume>, KubeError> {
        self.list_reduced(&volumes(), &ListParams::default(), |volume| is_pinned(&volume).then_some(volume))
            .await
    }
}

/// A label that a Node must have to use a volume.
struct Pin<'a> {
    key: &'a str,
    value: &'a str,
}

impl Pin<'_> {
    /// Whether the label identifies one machine. Storage drivers have their own keys, such as
    /// `topology.topolvm.io/node`.
    fn names_machine(&self) -> bool {
        let last_segment = self.key.rsplit('/').next();
        matches!(last_segment, Some("hostname" | "node" | "nodename" | "nodeid" | "metadata.name"))
    }

    fn selects(&self, node: &NodeInfo) -> bool {
        let has_value = |key: &str| node.labels.get(key).is_some_and(|label| label == self.value);

        node.name == self.value || has_value(HOSTNAME) || (self.names_machine() && has_value(self.key))
    }
}

/// The labels that may tie a volume to one machine. There are none if its node affinity has alternative terms.
fn list_pins(volume: &Volume) -> impl Iterator<Item = Pin<'_>> {
    let rules: Vec<&NodeSelectorRequirement> = match volume.node_terms() {
        [only_term] => only_term.match_expressions.iter().chain(&only_term.match_fields).flatten().collect(),
        _ => Vec::new(),
    };
    let pins = rules.into_iter().filter_map(|rule| match rule.values.as_deref()? {
        [value] if rule.operator == "In" => Some(Pin { key: &rule.key, value }),
        _ => None,
    });
    // These labels name a place that has many machines.
    pins.filter(|pin| !["zone", "region", "location"].iter().any(|end| pin.key.ends_with(end)))
}

pub struct Machine {
    pub name: String,
    pub has_node: bool,
}

/// The one machine that can use a volume. `None` if there is no such machine, or several.
pub fn find_machine(volume: &Volume, nodes: &[NodeInfo]) -> Option<Machine> {
    let matching_pin = list_pins(volume).find(|pin| nodes.iter().any(|node| pin.selects(node)));
    let Some(pin) = matching_pin else {
        let pin = list_pins(volume).find(Pin::names_machine)?;
        return Some(Machine { name: brief(pin.value), has_node: false });
    };

    let selected: Vec<&NodeInfo> = nodes.iter().filter(|node| pin.selects(node)).collect();
    let [only] = selected[..] else { return None };
    Some(Machine { name: only.name.clone(), has_node: true })
}

/// Whether the volume may be tied to one machine.
pub fn is_pinned(volume: &Volume) -> bool {
    list_pins(volume).next().is_some()
}

pub fn full_claim_name(volume: &Volume) -> Option<String> {
    volume.claim().map(|(namespace, name)| brief(&format!("{namespace}/{name}")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::testing::stored;

    fn volume(key: &str, hosts: &[&str]) -> Value {
        let term = json!({ "matchExpressions": [{ "key": key, "operator": "In", "values": hosts }] });
        let claim = json!({ "namespace": "shop", "name": "data", "uid": "u1" });
        json!({ "spec": { "claimRef": claim, "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } } })
    }

    #[test]
    fn a_volume_is_local_if_only_one_machine_can_use_it() {
        let node = |name: &str, group: &str| NodeInfo {
            name: name.to_owned(),
            labels: [("example.com/node".to_owned(), group.to_owned())].into(),
            ..NodeInfo::default()
        };
        let nodes = [node("node2", "web"), node("node3", "web"), node("node4", "db")];
        let find = |key: &str, values: &[&str]| {
            find_machine(&stored(volume(key, values)), &nodes).map(|found| (found.name, found.has_node))
        };
        let on_node4 = Some(("node4".to_owned(), true));

        assert_eq!(find(HOSTNAME, &["node4"]), on_node4);
        assert_eq!(find("example.com/disk-of", &["node4"]), on_node4);
        assert_eq!(find("example.com/node", &["db"]), on_node4);
        assert_eq!(find("topology.topolvm.io/node", &["node9"]), Some(("node9".to_owned(), false)));

        assert_eq!(find("example.com/node", &["web"]), None);
        assert_eq!(find("example.com/rack", &["an-empty-one"]), None);
        assert_eq!(find(HOSTNAME, &["node3", "node4"]), None);
        assert_eq!(find("topology.kubernetes.io/zone", &["eu-west-1a"]), None);
        assert!(find_machine(&stored(json!({})), &nodes).is_none());
    }
}
