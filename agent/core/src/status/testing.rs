//! A status for tests.

use super::{Status, StatusPeer, parked_status};
use crate::gossip::Role;
use crate::types::{Phase, Rule, Why};

pub const K3S: &str = "v1.36.3+k3s1";

/// A machine that serves.
pub fn peer(name: &str, role: &str) -> StatusPeer {
    let number: u8 = name.trim_start_matches("node").parse().unwrap_or(99);
    let peer = serde_json::json!({
        "id": name, "name": name, "address": format!("10.0.0.{number}"), "role": role, "phase": "serving",
        "voter": (role == "server").then_some(true), "ready": true, "live": true, "why": "", "k3s_version": K3S,
        "version": "0.2.0",
    });
    serde_json::from_value(peer).expect("these are the fields of a peer")
}

/// Three servers and an agent, as node1 sees them.
pub fn cluster() -> Status {
    let why = Why::new(Rule::Serving, "server of cluster muster", "nothing to do");
    let mut status = parked_status("muster", "node1", vec![why], 0);
    (status.phase, status.since_seconds, status.version) = (Phase::Serving, 754.0, "0.2.0".to_owned());
    (status.node.role, status.node.address) = (Role::Server, Some([10, 0, 0, 1].into()));
    (status.k3s.voter, status.k3s.ready, status.k3s.version) = (Some(true), Some(true), K3S.to_owned());
    status.k3s.voters = (1..=3).map(|n| (format!("node{n}"), [10, 0, 0, n].into())).collect();
    status.peers = vec![peer("node2", "server"), peer("node3", "server"), peer("node4", "agent")];
    (status.wanted.servers, status.wanted.heals, status.wanted.grace_seconds) = (3, true, 300);
    status.wanted.spares = 1;
    status
}
