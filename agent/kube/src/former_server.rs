//! A server that was replaced while it was off comes back as an agent, and asks to join under its old name. Such a
//! request usually deletes the old Node. Here the Node is kept, with the labels, taints and cordon from operators.

use muster_core::types::NodeId;
use muster_core::types::labels::{IDENTITY, SCALE_DOWN_DISABLED};
use serde_json::{Value, json};

use super::{ETCD_ADDRESS, ETCD_NAME, NodeInfo, ROLE_PREFIX};

/// An annotation with the ID of the Node's machine. It replaces a server's annotation [`IDENTITY`], so that the Node
/// is still recognised if the machine repeats its request. A spare's Node gets it as soon as the spare is promoted.
pub const FORMER_SERVER: &str = "muster.internal/former-server";

pub fn belongs_to(node: &NodeInfo, machine: &NodeId) -> bool {
    let identity = node.annotations.get(IDENTITY).or_else(|| node.annotations.get(FORMER_SERVER));
    identity.is_some_and(|identity| identity == machine.as_str())
}

/// The patch that removes everything that marks a Node as a server's. An agent's labels are added later.
pub fn build_agent_patch(machine: &NodeId) -> Value {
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
