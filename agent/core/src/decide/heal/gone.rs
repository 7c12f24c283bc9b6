//! Finds out which machines are gone, and deletes their Nodes, because k3s never does and each Node holds a range of
//! the pod network. Only the healer (the server with the healing Lease) deletes Nodes. An instance is a machine's
//! identity in its cloud, by which Muster asks the cloud whether the machine is terminated.
//!
//! Nodes come from two sources. `listed_nodes` are those that are read regularly, such as the servers'.
//! `silent_nodes` are those whose kubelet had stopped reporting in the healer's last list of all Nodes. An agent is
//! "overdue" as soon as its kubelet has missed one renewal of its Lease, which is before Kubernetes reacts.

use std::collections::BTreeSet;
use std::time::Duration;

use super::quorum::has_member;
use super::volumes::VOLUME_RELEASE_TIMEOUT;
use super::{GoneProof, HealSeen, NodeSeen, Order, Remedy};
use crate::decide::loss;
use crate::decide::observed::Observed;
use crate::decide::plan::Act;
use crate::gossip::{Claim, Peer, Role};
use crate::ledger::Data;
use crate::types::{Instance, Phase, Rule, Why, format_duration};

/// With more live peers than this, an outage causes no look-ups, because they would use up the cloud's rate limit.
const MAX_ASKING_PEERS: usize = 20;

/// Writes this machine's instance on its Node, so that servers that never met the machine can look it up.
pub(in crate::decide) fn record_instance(seen: &Observed) -> Option<Act> {
    let instance = seen.heal.instances.own.as_ref()?;
    let instance_on_node = seen.heal.own.instance.as_ref();
    let is_due = seen.heal.own.node.yes().is_some() && instance_on_node != Some(instance);
    is_due.then(|| Act::RecordInstance { instance: instance.clone() })
}

/// The instances whose fate this machine needs to know.
pub fn instances_to_look_up(seen: &Observed) -> BTreeSet<Instance> {
    let heal = &seen.heal;
    let silent_peers = || seen.claims().filter(|(_, is_live)| !is_live).map(|(claim, _)| claim);
    let silent_servers = || silent_peers().filter(|claim| claim.role == Role::Server);
    let mut wanted = BTreeSet::new();

    if seen.record.is_member_server() {
        if heal.holds_healer_lease(seen.now) {
            wanted.extend(silent_peers().filter_map(|claim| claim.instance.clone()));
        } else {
            wanted.extend(silent_servers().filter_map(|claim| claim.instance.clone()));
        }

        let silent_listed_nodes = heal.listed_nodes().filter(|node| node.is_kubelet_silent());
        let suspect_nodes = silent_listed_nodes.chain(heal.silent_nodes()).chain(heal.overdue_agents());
        wanted.extend(suspect_nodes.filter_map(|node| node.instance.clone()));

        // The instances that features ask about.
        wanted.extend(seen.condition.instances_to_look_up.iter().cloned());

        // The healer announces gone machines in `departed`. A machine that only polls, and does not gossip, may
        // still count as live here at that time, so the lists above can miss it.
        let announced = seen.other_servers().flat_map(|claim| &claim.departed);
        wanted.extend(announced.filter_map(|id| seen.peers.peers.get(id)?.claim.instance.clone()));
    }

    // In an outage, the fate of the servers improves the advice to the operator.
    let is_outage = !seen.serves() && !seen.live().any(Claim::serves);
    if is_outage && seen.live().count() <= MAX_ASKING_PEERS {
        wanted.extend(silent_servers().filter_map(|claim| claim.instance.clone()));
    }

    wanted.extend(loss::list_missing_instances(seen).cloned());

    // An automatic recovery resets etcd only after waiting for each server that was live when it began (`awaited`).
    if matches!(seen.record.data, Data::Recovering { .. })
        && let Some(recovery) = seen.record.last_given_up()
    {
        wanted.extend(recovery.awaited.keys().cloned());
    }

    wanted
}

/// Whether this peer counts as gone if it turns out to have no Node. An unreachable peer that was still joining
/// does not, unless it is terminated: it may never have had a Node, and only be rebooting.
pub fn counts_as_gone_without_node(heal: &HealSeen, peer: &Peer) -> bool {
    let claim = &peer.claim;
    let had_joined = claim.role == Role::Agent && matches!(claim.phase, Phase::Serving | Phase::Degraded);
    let is_terminated =
        claim.instance.as_ref().is_some_and(|instance| heal.instances.is_terminated(instance));
    !peer.live && (had_joined || is_terminated)
}

/// Marks the Node of a terminated agent as unreachable before Kubernetes does, so that its pods start elsewhere most
/// of a minute sooner. The agent must be overdue and not live, because its disk may be running in another instance.
pub(super) fn mark_silent(seen: &Observed) -> Option<(Why, Remedy)> {
    let mut unnoticed =
        seen.heal.overdue_agents().filter(|node| !node.is_kubelet_silent() && !seen.has_live_machine(node));

    unnoticed.find_map(|node| {
        let instance = node.instance.clone()?;
        let proof = GoneProof::of_instance(&seen.heal.instances, &instance)?;

        let why = Why::new(
            Rule::MachineGone,
            format!("{} is gone: {proof}", node.name),
            "its pods start elsewhere",
        );
        Some((why, Remedy::MarkSilent { name: node.name.clone(), uid: node.uid.clone(), instance }))
    })
}

/// The deletion of one Node. The Node of an etcd member is left to the rules that guard the quorum.
pub(super) fn delete_node(seen: &Observed, silence_limit: Option<Duration>) -> Option<(Why, Remedy)> {
    let members = seen.k3s.members.yes()?;
    let mut abandoned = seen.heal.listed_nodes().chain(seen.heal.silent_nodes()).filter(|node| {
        node.is_safe_to_delete()
            && !node.deleting
            && !has_member(members, &node.name)
            && !seen.has_live_machine(node)
    });

    abandoned.find_map(|node| {
        let cause = find_confirmed_destruction(seen, node)
            .or_else(|| find_recovery_declaration(seen, node))
            .or_else(|| find_long_silence(seen, node, silence_limit))?;
        let why =
            Why::new(Rule::MachineGone, format!("{} is gone: {cause}", node.name), "its Node is deleted");
        Some((why, Remedy::Forget { name: node.name.clone(), uid: node.uid.clone() }))
    })
}

/// The cause for deleting a Node that is marked as destroyed. Kubernetes must first have been told to free its
/// volumes (`is_freed`, the out-of-service taint), because the taint frees them minutes sooner than a deletion.
fn find_confirmed_destruction(seen: &Observed, node: &NodeSeen) -> Option<String> {
    if !node.volume_state.is_declared_destroyed || !node.volume_state.is_freed {
        return None;
    }

    let has_waited = seen.age(seen.heal.since.freed.get(&node.uid).copied()) >= VOLUME_RELEASE_TIMEOUT;
    match GoneProof::from_cloud(&seen.heal, node) {
        Some(proof) if has_waited || !node.volume_state.has_volumes => Some(proof.to_string()),
        None if has_waited => Some("it was declared destroyed".to_owned()),
        _ => None,
    }
}

/// The cause for deleting the Node of a server that a recovery declared destroyed. A Node with volumes is exempt,
/// because a recovery does not ask the operator about volumes.
fn find_recovery_declaration(seen: &Observed, node: &NodeSeen) -> Option<String> {
    let destroyed = &seen.record.last_given_up()?.destroyed;
    let is_declared_destroyed = destroyed.iter().any(|id| node.identity.as_deref() == Some(id.as_str()));
    let has_returned =
        seen.heard().any(|claim| claim.name == node.name && seen.knows_current_recovery(claim));
    (is_declared_destroyed && node.server && !node.volume_state.has_volumes && !has_returned)
        .then(|| "a recovery declared it destroyed".to_owned())
}

/// The cause for deleting a Node that has been silent for `limit`, if one is set. The Node of a server that was
/// replaced is deleted like an agent's, because that machine could return only as an agent.
fn find_long_silence(seen: &Observed, node: &NodeSeen, limit: Option<Duration>) -> Option<String> {
    let limit = limit?;
    let silence = seen.age(*seen.heal.since.abandoned.get(&node.uid)?);
    // The order on the Node keeps the other machines from rebooting into the same fault.
    let is_lost_in_reboot = node.order == Some(Order::Reboot);
    if node.volume_state.has_volumes || silence < limit || is_lost_in_reboot {
        return None;
    }

    // If this machine can look the instance up in its cloud, only the cloud's answer counts, and silence does not.
    if let (Some(instance), Some(own_instance)) = (&node.instance, &seen.heal.instances.own)
        && instance.scope() == own_instance.scope()
    {
        return None;
    }

    Some(format!(
        "it has been unreachable for more than {}, and has no volume",
        format_duration(limit.as_secs())
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::VolumeState;
    use crate::decide::heal::tests::node;
    use crate::decide::tests::{certified, etcd_voter, heal_of, settings};
    use crate::types::{InstanceStatus, Known, NodeReady};

    const FREED: VolumeState =
        VolumeState { has_volumes: false, is_declared_destroyed: true, is_freed: true };
    const MINUTE: Option<Duration> = Some(Duration::from_secs(60));

    /// Agent 7 has been in this state for so many seconds.
    fn with_silent_node(held: VolumeState, fate: InstanceStatus, seconds: u64) -> Observed {
        let instance = Instance::new("aws", "i-7");
        let ready = Known::Yes(NodeReady::Unheard("NodeStatusUnknown".into()));
        let node = NodeSeen {
            ready,
            volume_state: held,
            server: false,
            instance: Some(instance.clone()),
            ..node(7)
        };

        let (mut seen, _) = certified(&settings(&[]));
        seen.k3s.members = Known::Yes(vec![etcd_voter(1)]);
        let since = seen.now - Duration::from_secs(seconds);

        let heal = heal_of(&mut seen);
        heal.instances.own = Some(Instance::new("aws", "i-1"));
        heal.instances.statuses.insert(instance, fate);
        heal.since.freed.insert(node.uid.clone(), since);
        heal.since.abandoned.insert(node.uid.clone(), since);
        heal.nodes = Known::Yes(vec![node]);
        seen
    }

    #[test]
    fn the_node_of_a_destroyed_machine_goes_after_its_volumes() {
        let is_deleted =
            |held, fate, seconds| delete_node(&with_silent_node(held, fate, seconds), None).is_some();
        let attached = VolumeState { has_volumes: true, ..FREED };

        assert!(is_deleted(FREED, InstanceStatus::Terminated, 0));
        assert!(!is_deleted(attached, InstanceStatus::Terminated, 59));
        assert!(is_deleted(attached, InstanceStatus::Terminated, 60));
        assert!(is_deleted(FREED, InstanceStatus::Exists, 60), "a person declared it destroyed");
        assert!(!is_deleted(VolumeState::default(), InstanceStatus::Terminated, 60), "it has no taint yet");
        assert!(
            !is_deleted(VolumeState { is_declared_destroyed: false, ..FREED }, InstanceStatus::Exists, 60),
            "the taint is not Muster's"
        );
    }

    #[test]
    fn a_ready_agent_is_marked_only_if_its_cloud_its_kubelet_and_its_muster_agree() {
        let is_marked = |fate, name: &str, overdue: &str| {
            let mut seen = with_silent_node(VolumeState::default(), fate, 0);
            let heal = heal_of(&mut seen);
            let silent = heal.node("node7").unwrap().clone();
            let ready = NodeSeen { ready: Known::Yes(NodeReady::Ready), name: name.into(), ..silent };
            heal.nodes = Known::Yes(vec![ready]);
            heal.overdue_nodes.insert(overdue.to_owned());
            mark_silent(&seen).is_some()
        };

        assert!(is_marked(InstanceStatus::Terminated, "node7", "node7"));
        assert!(!is_marked(InstanceStatus::Exists, "node7", "node7"));
        assert!(!is_marked(InstanceStatus::Unlisted, "node7", "node7"));
        assert!(!is_marked(InstanceStatus::Terminated, "node7", "node8"), "its kubelet renews its Lease");
        assert!(!is_marked(InstanceStatus::Terminated, "node2", "node2"), "its Muster answers");
    }

    #[test]
    fn silence_deletes_a_node_only_by_the_setting_and_never_with_a_volume() {
        let without_cloud = |held, seconds| {
            let mut seen = with_silent_node(held, InstanceStatus::Exists, seconds);
            heal_of(&mut seen).instances = Default::default();
            seen
        };
        let silent = without_cloud(VolumeState::default(), 60);
        assert!(delete_node(&silent, MINUTE).is_some());
        assert!(delete_node(&silent, None).is_none());
        assert!(delete_node(&without_cloud(VolumeState::default(), 59), MINUTE).is_none());
        assert!(
            delete_node(&with_silent_node(VolumeState::default(), InstanceStatus::Exists, 60), MINUTE)
                .is_none()
        );

        let with_volume = VolumeState { has_volumes: true, ..VolumeState::default() };
        assert!(delete_node(&without_cloud(with_volume, 60), MINUTE).is_none());
    }

    #[test]
    fn silence_does_not_delete_the_node_of_a_machine_that_is_lost_in_its_reboot() {
        let mut seen = with_silent_node(VolumeState::default(), InstanceStatus::Exists, 60);
        let heal = heal_of(&mut seen);
        heal.instances = Default::default();
        let ordered = NodeSeen { order: Some(Order::Reboot), ..heal.node("node7").unwrap().clone() };
        heal.nodes = Known::Yes(vec![ordered]);
        assert!(delete_node(&seen, MINUTE).is_none());
    }

    #[test]
    fn the_node_of_a_member_stays() {
        let mut seen = with_silent_node(FREED, InstanceStatus::Terminated, 60);
        seen.k3s.members = Known::Yes(vec![etcd_voter(1), etcd_voter(7)]);
        assert!(delete_node(&seen, MINUTE).is_none());
    }
}
