//! The balancer that k3s runs on an agent.

use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;

/// The servers in the file that k3s's balancer keeps on an agent (`pkg/agent/loadbalancer`).
pub fn listed(text: &str) -> Vec<IpAddr> {
    #[derive(Deserialize)]
    struct Kept {
        #[serde(rename = "ServerAddresses")]
        addresses: Option<Vec<String>>,
    }
    let kept = serde_json::from_str::<Kept>(text).ok().and_then(|kept| kept.addresses);
    kept.iter().flatten().filter_map(|at| at.parse::<SocketAddr>().ok()).map(|at| at.ip()).collect()
}
