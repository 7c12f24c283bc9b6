//! Converts Kubernetes Nodes into the facts that healing decides on. The census is a summary of all Nodes. A Node
//! is "silent" when its kubelet has stopped reporting.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_core::config::discovery::Cidr;
use muster_core::decide::heal::{Census, NodeSeen, Order, VolumeState};
use muster_core::types::labels::{CORDONED, DESTROYED, IDENTITY, INSTANCE, ORDER};
use muster_core::types::{Instant, KeyState};
use muster_k3s::secrets::key_file;
use muster_kube::{KubeReader, NodeInfo};
use muster_sys::edge::clock;

/// The time limit for reading the pods of silent Nodes. It is short, because the calling task also renews the
/// Lease that lets this server heal the cluster.
const POD_CHECK_BUDGET: Duration = Duration::from_secs(2);
/// How often the pods of a silent server are read. They are read once more before its Node is deleted.
const POD_CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn take_census(
    api: &KubeReader<'_>,
    nodes: &[NodeInfo],
    deletes_dead_agents: bool,
    pod_networks: &str,
    taken: Instant,
) -> Census {
    let deadline = clock::now() + POD_CHECK_BUDGET;
    let mut silent = Vec::new();
    for node in nodes.iter().filter(|node| node_seen(node).is_kubelet_silent() && !node.is_being_deleted) {
        // The pods matter only if the Node may be deleted. Unread pods are presumed to use volumes.
        let reads_pods = deletes_dead_agents && clock::now() < deadline;
        silent.push(if reads_pods { inspect_node(api, node).await } else { node_seen(node) });
    }

    Census {
        taken,
        names: nodes.iter().map(|node| node.name.clone()).collect(),
        silent,
        pod_ranges: nodes.iter().find_map(|node| count_node_capacity(pod_networks, &node.pod_cidrs)),
    }
}

/// Like [`node_seen`], but also finds out whether the pods of a silent Node may hold volumes.
pub(super) async fn inspect_node(api: &KubeReader<'_>, node: &NodeInfo) -> NodeSeen {
    let mut seen = node_seen(node);
    if seen.is_kubelet_silent() {
        seen.volume_state.has_volumes = api.may_hold_volumes(node).await;
    }
    seen
}

/// When the pods of each silent server were read, and whether they may hold volumes. The key is the Node's uid.
#[derive(Default)]
pub(super) struct SilentServers(BTreeMap<String, (Instant, bool)>);

impl SilentServers {
    pub(super) async fn inspect(&mut self, api: &KubeReader<'_>, node: &NodeInfo) -> NodeSeen {
        let now = clock::now();
        self.0.retain(|_, (read_at, _)| now < *read_at + POD_CHECK_INTERVAL);

        let mut seen = node_seen(node);
        if node.is_server() && seen.is_kubelet_silent() && !seen.volume_state.is_freed {
            seen.volume_state.has_volumes = match self.0.get(&node.uid) {
                Some((_, has_volumes)) => *has_volumes,
                None => api.may_hold_volumes(node).await,
            };
            self.0.entry(node.uid.clone()).or_insert((now, seen.volume_state.has_volumes));
        }
        seen
    }
}

/// How many Nodes fit into the pod `networks`, if each gets pod CIDRs as large as `ranges`.
fn count_node_capacity(networks: &str, ranges: &[String]) -> Option<u64> {
    let count = |range: &String| {
        let range = Cidr::containing(range)?;
        let network =
            networks.split(',').filter_map(Cidr::containing).find(|network| network.overlaps(range))?;
        1_u64.checked_shl(range.prefix().checked_sub(network.prefix())?.into())
    };
    ranges.iter().filter_map(count).min()
}

/// Converts a Node into the facts that healing reads. Its pods are not read here, so they are presumed to use
/// volumes unless the Node is marked out of service.
pub(crate) fn node_seen(node: &NodeInfo) -> NodeSeen {
    NodeSeen {
        name: node.name.clone(),
        uid: node.uid.clone(),
        ready: node.ready.clone(),
        ready_changed_unix: node.ready_changed_unix,
        identity: node.annotations.get(IDENTITY).cloned(),
        instance: node.annotations.get(INSTANCE).map(|text| text.as_str().into()),
        order: node.labels.get(ORDER).and_then(|word| Order::read(word)),
        cordoned: node.labels.contains_key(CORDONED),
        server: node.roles.iter().any(|role| role == "etcd"),
        deleting: node.is_being_deleted,
        addresses: node.addresses.iter().filter_map(|address| address.parse().ok()).collect(),
        keys: node.annotations.get(key_file::ANNOTATION).cloned().map(KeyState),
        volume_state: VolumeState {
            has_volumes: node.has_attached_volumes || !node.is_out_of_service(),
            is_declared_destroyed: node.labels.contains_key(DESTROYED),
            is_freed: node.is_out_of_service(),
        },
    }
}

#[cfg(test)]
mod tests {
    use muster_core::types::labels::OUT_OF_SERVICE;
    use muster_core::types::{Known, NodeReady};
    use muster_kube::objects::taint::{Taint, TaintExt as _};

    use super::*;
    use crate::engine::testing::{Idle, Machine};

    #[test]
    fn a_node_may_hold_volumes_until_its_pods_are_read_or_it_is_out_of_service() {
        for (is_attached, is_out_of_service, may_hold) in
            [(false, false, true), (false, true, false), (true, true, true)]
        {
            let taints =
                Vec::from_iter(is_out_of_service.then(|| Taint::new(OUT_OF_SERVICE, None, "NoExecute")));
            let node = NodeInfo { has_attached_volumes: is_attached, taints, ..NodeInfo::default() };
            assert_eq!(node_seen(&node).volume_state.has_volumes, may_hold, "{node:?}");
        }
    }

    #[test]
    fn only_the_role_etcd_marks_a_member() {
        let has_role = |role: &str| NodeInfo { roles: vec![role.to_owned()], ..NodeInfo::default() };
        assert_eq!(["etcd", "worker"].map(|role| node_seen(&has_role(role)).server), [true, false]);
    }

    #[test]
    fn the_smaller_of_two_pod_networks_limits_the_nodes() {
        let ranges = ["10.42.3.0/24".to_owned(), "fd42:0:0:3::/64".to_owned()];
        assert_eq!(count_node_capacity("10.42.0.0/16,fd42::/48", &ranges), Some(256));
        assert_eq!(count_node_capacity("10.42.0.0/16,fd42::/60", &ranges), Some(16));
        assert_eq!(count_node_capacity("10.42.0.0/16", &[]), None);
    }

    fn build_silent(name: &str, role: &str) -> NodeInfo {
        let ready = Known::Yes(NodeReady::Unheard("no heartbeat".into()));
        NodeInfo {
            name: name.into(),
            uid: name.into(),
            ready,
            roles: vec![role.into()],
            ..NodeInfo::default()
        }
    }

    #[test]
    fn the_census_lists_silent_nodes_and_reads_their_pods_only_if_they_may_be_deleted() {
        let nodes = [
            NodeInfo { ready: Known::Yes(NodeReady::Ready), ..build_silent("ready", "worker") },
            NodeInfo { is_being_deleted: true, ..build_silent("deleted", "worker") },
            build_silent("silent", "worker"),
        ];
        Machine::new(Idle(|_, _| None)).call_api(async |api| {
            for deletes in [false, true] {
                let census = take_census(api, &nodes, deletes, "", clock::now()).await;
                let silent = census.silent.iter().map(|node| (&*node.name, node.volume_state.has_volumes));
                assert_eq!((census.names.len(), Vec::from_iter(silent)), (3, vec![("silent", !deletes)]));
            }
        });
    }

    #[test]
    fn only_the_pods_of_a_silent_server_are_read_and_only_twice_a_minute() {
        let server = build_silent("node2", "etcd");
        let ready = NodeInfo { ready: Known::Yes(NodeReady::Ready), ..server.clone() };
        let freed =
            NodeInfo { taints: vec![Taint::new(OUT_OF_SERVICE, None, "NoExecute")], ..server.clone() };
        let agent = build_silent("node4", "worker");
        let machine = Machine::new(Idle(|_, _| None));
        machine.call_api(async |api| {
            let mut servers = SilentServers::default();
            for (seconds, node, is_read, has_volumes) in [
                (0, &agent, false, true),
                (0, &ready, false, true),
                (0, &freed, false, false),
                (0, &server, true, false),
                (29, &server, false, false),
                (1, &server, true, false),
            ] {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                let seen = servers.inspect(api, node).await;
                let requests = machine.with_story(|_, outside| std::mem::take(&mut outside.requests));
                assert_eq!(
                    (!requests.is_empty(), seen.volume_state.has_volumes),
                    (is_read, has_volumes),
                    "{node:?}"
                );
            }
        });
    }
}
