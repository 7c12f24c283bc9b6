//! Summarises a Node, and the list of all Nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::config::discovery::Cidr;

use crate::decide::heal::{Census, Held, NodeSeen, Order};
use crate::edge::clock;
use crate::k3s::kube::{KubeApi, NodeInfo};
use crate::k3s::secrets::key_file;
use crate::types::KeyState;
use crate::types::labels::{CORDONED, DESTROYED, IDENTITY, INSTANCE, ORDER, OUT_OF_SERVICE};

/// The time for reading the pods of silent Nodes. The Lease is not renewed meanwhile.
const POD_CHECK_BUDGET: Duration = Duration::from_secs(2);

pub(super) async fn take_census(
    api: &KubeApi<'_>,
    nodes: &[NodeInfo],
    forgets_agents: bool,
    pod_networks: &str,
    taken: Duration,
) -> Census {
    let silent: Vec<NodeSeen> =
        nodes.iter().map(node_seen).filter(|node| node.is_left_behind() && !node.deleting).collect();
    let without_volumes =
        if forgets_agents { find_without_volumes(api, &silent).await } else { BTreeSet::new() };

    Census {
        taken,
        names: nodes.iter().map(|node| node.name.clone()).collect(),
        silent,
        without_volumes,
        pod_ranges: nodes.iter().find_map(|node| count_ranges(pod_networks, &node.pods)),
    }
}

async fn find_without_volumes(api: &KubeApi<'_>, nodes: &[NodeSeen]) -> BTreeSet<String> {
    let deadline = clock::since_boot() + POD_CHECK_BUDGET;
    let mut found = BTreeSet::new();

    for node in nodes.iter().filter(|node| !node.held.volumes) {
        if clock::since_boot() >= deadline {
            break;
        }
        if api.has_pod_with_volume(&node.name).await.is_ok_and(|has_one| !has_one) {
            found.insert(node.uid.clone());
        }
    }
    found
}

/// How many Nodes with ranges of this size fit into the pod networks.
fn count_ranges(networks: &str, ranges: &[String]) -> Option<u64> {
    let count = |range: &String| {
        let range = Cidr::containing(range)?;
        let network =
            networks.split(',').filter_map(Cidr::containing).find(|network| network.overlaps(range))?;
        1_u64.checked_shl(range.prefix().checked_sub(network.prefix())?.into())
    };
    ranges.iter().filter_map(count).min()
}

/// Converts a Node into the facts that healing reads.
pub(crate) fn node_seen(node: &NodeInfo) -> NodeSeen {
    NodeSeen {
        name: node.name.clone(),
        uid: node.uid.clone(),
        ready: node.ready.clone(),
        identity: node.annotations.get(IDENTITY).cloned(),
        instance: node.annotations.get(INSTANCE).map(|text| text.as_str().into()),
        order: node.labels.get(ORDER).and_then(|word| Order::read(word)),
        cordoned: node.labels.contains_key(CORDONED),
        server: node.roles.iter().any(|role| role == "etcd"),
        deleting: node.deleting,
        addresses: node.addresses.iter().filter_map(|address| address.parse().ok()).collect(),
        keys: node.annotations.get(key_file::ANNOTATION).cloned().map(KeyState),
        held: Held {
            volumes: node.volumes,
            destroyed: node.labels.contains_key(DESTROYED),
            freed: node.taints.iter().any(|key| key == OUT_OF_SERVICE),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smaller_of_two_pod_networks_limits_the_nodes() {
        let ranges = ["10.42.3.0/24".to_owned(), "fd42:0:0:3::/64".to_owned()];
        assert_eq!(count_ranges("10.42.0.0/16,fd42::/48", &ranges), Some(256));
        assert_eq!(count_ranges("10.42.0.0/16,fd42::/60", &ranges), Some(16));
        assert_eq!(count_ranges("10.42.0.0/16", &[]), None);
    }
}
