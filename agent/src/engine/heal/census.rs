//! Summarises the list of all Nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::config::discovery::Cidr;

use super::survey::{Questions, node_seen};
use crate::decide::heal::{Census, NodeSeen};
use crate::edge::clock;
use crate::k3s::kube::{KubeApi, NodeInfo};

/// The time for reading the pods of silent Nodes. The Lease is not renewed meanwhile.
const POD_CHECK_BUDGET: Duration = Duration::from_secs(2);

pub(super) async fn take_census(
    api: &KubeApi<'_>,
    nodes: &[NodeInfo],
    questions: &Questions,
    taken: Duration,
) -> Census {
    let silent: Vec<NodeSeen> =
        nodes.iter().map(node_seen).filter(|node| node.is_left_behind() && !node.deleting).collect();
    let without_volumes =
        if questions.forgets_agents { find_without_volumes(api, &silent).await } else { BTreeSet::new() };

    Census {
        taken,
        names: nodes.iter().map(|node| node.name.clone()).collect(),
        silent,
        without_volumes,
        pod_ranges: nodes.iter().find_map(|node| count_ranges(&questions.pod_networks, &node.pods)),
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
