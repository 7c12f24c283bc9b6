//! The Node of a server that was switched off, and has come back as an agent because a successor has its place. It
//! keeps the labels, taints and cordon that people have given it.

use muster_core::types::NodeId;
use muster_core::types::labels::{IDENTITY, SCALE_DOWN_DISABLED};
use serde_json::{Value, json};

use super::{ETCD_ADDRESS, ETCD_NAME, NodeInfo, ROLE_PREFIX};

/// Replaces [`IDENTITY`], so that a repeated request for the name does not delete the Node. A spare gets it with
/// the order to become a server.
pub const FORMER_SERVER: &str = "muster.internal/former-server";

pub fn belongs_to(node: &NodeInfo, machine: &NodeId) -> bool {
    let mut identities = [IDENTITY, FORMER_SERVER].into_iter().filter_map(|key| node.annotations.get(key));

    identities.next().is_some_and(|identity| identity == machine.as_str())
}

/// The patch that removes everything that marks a Node as a server's. The labels and taints of its pools follow later.
pub fn for_an_agent(machine: &NodeId) -> Value {
    let mut patch = json!({});
    for role in ["etcd", "control-plane", "master"] {
        patch["metadata"]["labels"][format!("{ROLE_PREFIX}{role}")] = Value::Null;
    }

    patch["metadata"]["annotations"] = json!({
        FORMER_SERVER: machine.as_str(),
        IDENTITY: null,
        SCALE_DOWN_DISABLED: null,
        ETCD_NAME: null,
        ETCD_ADDRESS: null,
    });
    patch
}
