//! Nodes and their taints.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Conditions, Object, none_if_empty};

pub type Node = Object<NodeSpec, NodeStatus>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct NodeSpec {
    #[serde(rename = "podCIDR")]
    pub pod_network: Option<String>,
    #[serde(rename = "podCIDRs")]
    pub pod_networks: Vec<String>,
    pub taints: Vec<Taint>,
    pub unschedulable: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Taint {
    pub key: String,
    #[serde(default, deserialize_with = "none_if_empty", skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    pub effect: String,
    /// Kept because a patch replaces the whole list of taints, and so must write these fields back.
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

impl Taint {
    pub fn new(key: &str, value: Option<&str>, effect: &str) -> Self {
        Self {
            key: key.to_owned(),
            value: value.map(str::to_owned),
            effect: effect.to_owned(),
            other_fields: Map::new(),
        }
    }
}

/// Formats the taint in the syntax of `kubectl taint`.
impl std::fmt::Display for Taint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.value {
            Some(value) => write!(f, "{}={value}:{}", self.key, self.effect),
            None => write!(f, "{}:{}", self.key, self.effect),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStatus {
    pub conditions: Conditions,
    pub addresses: Vec<NodeAddress>,
    pub allocatable: Resources,
    pub node_info: SystemInfo,
    pub volumes_attached: Vec<IgnoredAny>,
}

#[derive(Deserialize)]
pub struct NodeAddress {
    #[serde(rename = "type")]
    pub kind: String,
    pub address: String,
}

#[derive(Default, Deserialize)]
pub struct Resources {
    pub pods: Option<String>,
}

/// A Node's `nodeInfo`. The API fills it with empty strings until the kubelet has reported.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SystemInfo {
    #[serde(deserialize_with = "none_if_empty")]
    pub kubelet_version: Option<String>,
    #[serde(rename = "bootID", deserialize_with = "none_if_empty")]
    pub boot_id: Option<String>,
}
