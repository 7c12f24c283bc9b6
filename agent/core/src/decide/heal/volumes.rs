//! Frees the volumes of a machine that is permanently gone. A machine that only seems dead may still write,
//! so silence is never enough: its cloud must report it terminated, or an operator must declare it destroyed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::quorum::has_member;
use super::{GoneProof, HealSeen, NodeSeen, Remedy};
use crate::decide::observed::Observed;
use crate::gossip::Peer;
use crate::types::{InstancesSeen, NodeId, Rule, Why};

/// Once Muster has marked a Node out of service, Kubernetes detaches its volumes within 30 s. If the Node is deleted
/// first, that takes six minutes. So the deletion of a server's Node waits up to this long.
pub(super) const VOLUME_RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// The names of silent machines that their cloud has terminated. Muster's frequent read of Nodes covers the servers,
/// but few agents. It adds these Nodes, to free their volumes without delay.
pub fn list_terminated_names<'a>(
    peers: &'a BTreeMap<NodeId, Peer>,
    terminated: &'a BTreeMap<IpAddr, String>,
    instances: &'a InstancesSeen,
) -> impl Iterator<Item = &'a str> {
    let is_terminated = |peer: &&Peer| {
        terminated.contains_key(&peer.claim.address)
            || peer.claim.instance.as_ref().is_some_and(|instance| instances.is_terminated(instance))
    };
    peers.values().filter(|peer| !peer.live).filter(is_terminated).map(|peer| peer.claim.name.as_str())
}

/// Whether the deletion of a server's Node must wait, because Kubernetes is about to free its volumes.
pub(super) fn awaits_volume_release(seen: &HealSeen, node: &NodeSeen, age: Duration) -> bool {
    node.volume_state.has_volumes && age < VOLUME_RELEASE_TIMEOUT && GoneProof::of_node(seen, node).is_some()
}

/// Frees the resources that Kubernetes keeps for a machine that is permanently gone, and undoes that if the
/// machine returns.
pub(in crate::decide) fn plan_volume_release(seen: &Observed, is_healing_on: bool) -> Option<(Why, Remedy)> {
    let heal = &seen.heal;
    let nodes = || heal.listed_nodes().filter(|node| !node.deleting);
    if let Some(node) = nodes().find(|node| node.volume_state.is_declared_destroyed && node.is_ready()) {
        let detail = format!("{} was reported as destroyed, but it is running", node.name);
        let why = Why::new(Rule::CordonLeft, detail, "it takes pods again");
        return Some((why, Remedy::Readmit { name: node.name.clone() }));
    }

    // Add the silent Nodes that the frequent read lacks, from the census (the periodic list of all Nodes).
    let census_only = heal.silent_nodes().filter(|node| heal.node(&node.name).is_none());
    for node in nodes().chain(census_only) {
        // The release was already requested, or Kubernetes still hears the kubelet.
        if node.volume_state.is_freed || !node.is_kubelet_silent() {
            continue;
        }
        // With healing off, only a machine that an operator has declared destroyed is released.
        if !is_healing_on && !node.volume_state.is_declared_destroyed {
            continue;
        }
        // Its Muster still answers, so the machine may still write.
        if seen.has_live_machine(node) {
            continue;
        }
        if let Some(proof) = GoneProof::of_node(heal, node) {
            return Some(release_volumes(seen, node, proof));
        }
    }
    None
}

fn release_volumes(seen: &Observed, node: &NodeSeen, proof: GoneProof) -> (Why, Remedy) {
    let heal = &seen.heal;
    // Unless the cloud has confirmed this very instance's termination, the guard first checks that `address` does not
    // answer. An address that another machine has now is skipped, because its answer would prove nothing.
    let is_unused = |address: &&IpAddr| seen.live().all(|claim| claim.address != **address);
    let is_instance_terminated =
        node.instance.as_ref().is_some_and(|instance| heal.instances.is_terminated(instance));
    let address = if is_instance_terminated { None } else { node.addresses.iter().find(is_unused).copied() };
    let detail =
        format!("{} is gone for good ({proof}), and Kubernetes keeps its pods and volumes", node.name);
    let why = Why::new(Rule::VolumesFreed, detail, "they are freed, so that its pods start elsewhere");
    (why, Remedy::Free { name: node.name.clone(), uid: node.uid.clone(), address, by: proof })
}

/// Servers that were replaced because they were silent, and whose Nodes still hold volumes.
pub fn list_servers_holding_volumes(seen: &Observed) -> Vec<String> {
    let Some(members) = seen.k3s.members.yes() else { return Vec::new() };
    let was_replaced = |node: &NodeSeen| {
        let is_name_live = seen.live().any(|claim| claim.name == node.name);
        node.server && node.is_kubelet_silent() && !has_member(members, &node.name) && !is_name_live
    };
    let holds_volumes = |node: &NodeSeen| node.volume_state.has_volumes && !node.volume_state.is_freed;

    let holders = seen.heal.listed_nodes().filter(|node| holds_volumes(node) && was_replaced(node));
    holders.map(|node| node.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::{VolumeState, tests::node};
    use crate::decide::tests::{certified, heal_of, settings};
    use crate::types::{Known, NodeReady};

    fn silent(n: u8, held: VolumeState) -> NodeSeen {
        let ready = Known::Yes(NodeReady::Unheard("NodeStatusUnknown".into()));
        NodeSeen { ready, server: false, identity: None, volume_state: held, ..node(n) }
    }

    fn outcome(node: NodeSeen, change: impl FnOnce(&mut HealSeen)) -> Option<String> {
        let (mut seen, _) = certified(&settings(&[]));
        let heal = heal_of(&mut seen);
        heal.nodes = Known::Yes(vec![node]);
        change(heal);
        plan_volume_release(&seen, true).map(|(_, remedy)| remedy.subject().1.to_owned())
    }

    /// Silence alone frees nothing: the machine may only be cut off, and still be writing.
    #[test]
    fn volumes_are_freed_on_a_word_and_never_for_silence() {
        let volumes = VolumeState { has_volumes: true, ..VolumeState::default() };
        let destroyed = VolumeState { is_declared_destroyed: true, ..volumes };
        let ended = |seen: &mut HealSeen| {
            seen.terminated.insert([10, 0, 0, 7].into(), "aws: i-7 is terminated".into());
        };
        let nothing = |_: &mut HealSeen| {};
        let frees = Some("free-volumes".to_owned());
        assert_eq!(outcome(silent(7, volumes), nothing), None, "silent, and nobody says more");
        assert_eq!(outcome(silent(7, destroyed), nothing), frees, "a person says so");
        assert_eq!(outcome(silent(7, volumes), ended), frees, "its cloud says so");
        assert_eq!(outcome(silent(7, VolumeState { is_freed: true, ..destroyed }), nothing), None, "done");
        let speaks = |ready| NodeSeen { ready: Known::Yes(ready), ..silent(7, destroyed) };
        assert_eq!(outcome(speaks(NodeReady::NotReady), ended), None, "its kubelet speaks");
        assert_eq!(outcome(speaks(NodeReady::Ready), nothing).as_deref(), Some("readmit"), "it is back");
        let unread = NodeSeen { ready: Known::unknown("the Node", "no answer"), ..silent(7, destroyed) };
        assert_eq!(outcome(unread, ended), None, "unknown is no silence");
        let lives = NodeSeen { name: "node2".into(), ..silent(7, destroyed) };
        assert_eq!(outcome(lives, nothing), None, "its agent speaks");
    }
}
