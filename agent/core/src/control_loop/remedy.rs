//! Carries out a remedy: one healing action, such as removing a dead member or promoting an agent. It goes through
//! a small trait, so that the real and the simulated cluster get the same steps.
//!
//! The preconditions of [`crate::decide::Act::Heal`] have just been checked. The Node and the etcd members are
//! read once more here, so that the remedy cannot hit a replacement of the same name.

use std::net::IpAddr;

use super::Outcome;
use crate::decide::heal::{Loss, NodeSeen, Remedy};
use crate::types::{Known, MemberSeen, NodeId};

/// For [`remove_member`]: the member is identified by its name alone.
const ANY_ADDRESS: Option<IpAddr> = None;

/// An etcd member, with the ID needed to remove it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdMember {
    pub id: u64,
    pub seen: MemberSeen,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeChange<'a> {
    /// Orders the machine with this ID to become a server, and records that ID on the Node. If the promotion fails,
    /// the record lets the machine reclaim the Node's name, as a former server does.
    OrderServer(&'a NodeId),
    OrderReboot,
    /// Removes Muster's order and cordon.
    ClearOrderAndCordon,
    /// Sets its Ready condition to Unknown. A kubelet that runs sets it back.
    MarkReadyUnknown,
    /// Sets or removes Kubernetes's out-of-service taint, which says that the machine is permanently gone.
    SetOutOfService(bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainFor {
    /// It leaves the cluster.
    Leave,
    /// It reboots. A pod that cannot move blocks the reboot unless it is forced.
    Reboot { forced: bool },
}

/// The cluster operations that remedies use, one call each.
#[expect(async_fn_in_trait, reason = "both implementations are ours and run on one task")]
pub trait ClusterOps {
    /// Reads the Node with this name afresh from the API.
    async fn node(&mut self, name: &str) -> Known<NodeSeen>;
    /// Reads etcd's member list afresh.
    async fn members(&mut self) -> Known<Vec<EtcdMember>>;
    /// Removes a member from etcd. With an external database, it takes the servers' label from this Node,
    /// unless that has been replaced.
    async fn remove(&mut self, member: &EtcdMember, node: Option<&NodeSeen>) -> Outcome;
    /// Deletes a Node, unless it has been replaced.
    async fn delete_node(&mut self, node: &NodeSeen) -> Outcome;
    /// Changes a Node, unless it has been replaced.
    async fn change_node(&mut self, node: &NodeSeen, change: NodeChange<'_>) -> Outcome;
    /// Begins to drain a Node, in the background.
    async fn drain(&mut self, node: &NodeSeen, purpose: DrainFor) -> Outcome;
    /// Whether this machine has finished draining the Node.
    fn is_drained(&self, name: &str) -> bool;
}

/// Performs a remedy, or its next step.
pub async fn carry_out<H: ClusterOps>(ops: &mut H, remedy: &Remedy) -> Outcome {
    let (name, _) = remedy.subject();
    let node = match ops.node(name).await {
        Known::Yes(node) => Some(node),
        Known::Absent => None,
        Known::Unknown(unread) => return Outcome::Failed(unread.to_string()),
    };

    match (remedy, node) {
        (Remedy::RemoveMember { address, uid, loss, .. }, node) => {
            if node.as_ref().is_some_and(|node| forbids_member_removal(node, uid, loss)) {
                return Outcome::Refused(format!("node {name} is Ready, or new"));
            }
            remove_member(ops, name, Some(*address), node.as_ref()).await
        }
        (_, Some(node)) if is_about_another_node(remedy, &node) => {
            Outcome::Refused(format!("another Node has the name {name} now"))
        }
        (_, Some(node)) => act_on_node(ops, remedy, node).await,
        // k3s removes the member of a deleted Node only if the Node had k3s's label, so a member may remain.
        (Remedy::Demote { .. } | Remedy::Leave { .. } | Remedy::Resign { .. }, None) => {
            remove_member(ops, name, ANY_ADDRESS, None).await
        }
        (_, None) => Outcome::AlreadySo,
    }
}

/// Whether the Node that now has a lost server's name shows that the server was replaced, or has returned. `uid`
/// identifies the Node that had the name when the removal was decided.
fn forbids_member_removal(node: &NodeSeen, uid: &Option<String>, loss: &Loss) -> bool {
    // A Node that is stuck in deletion no longer represents a machine.
    if node.deleting {
        return false;
    }
    let is_same_node = uid.as_ref() == Some(&node.uid);
    let has_returned = *loss == Loss::Silent && node.is_ready();
    !is_same_node || has_returned
}

/// Whether the remedy was decided about an earlier Node of the same name.
fn is_about_another_node(remedy: &Remedy, node: &NodeSeen) -> bool {
    match remedy {
        // `uid` is empty if there was no Node at the time of the decision.
        Remedy::Remove { uid, .. }
        | Remedy::Demote { uid, .. }
        | Remedy::MarkSilent { uid, .. }
        | Remedy::Free { uid, .. }
        | Remedy::Forget { uid, .. } => !uid.is_empty() && node.uid != *uid,
        _ => false,
    }
}

/// Performs a remedy whose Node exists.
async fn act_on_node<H: ClusterOps>(ops: &mut H, remedy: &Remedy, node: NodeSeen) -> Outcome {
    let (name, _) = remedy.subject();
    let is_drained = ops.is_drained(name);
    match remedy {
        // The Node is stuck in deletion, so k3s will not remove the member.
        Remedy::Leave { stuck: true, .. } if node.deleting => {
            remove_member(ops, name, ANY_ADDRESS, Some(&node)).await
        }
        Remedy::Remove { .. } | Remedy::Demote { .. } | Remedy::Leave { .. } if node.deleting => {
            Outcome::AlreadySo
        }

        Remedy::Remove { .. } | Remedy::Forget { .. } if !node.is_safe_to_delete() => {
            Outcome::Refused(format!("node {name} has volumes, or its kubelet reports again"))
        }
        Remedy::Remove { .. } | Remedy::Forget { .. } => ops.delete_node(&node).await,

        Remedy::Promote { machine, .. } => ops.change_node(&node, NodeChange::OrderServer(machine)).await,
        Remedy::Demote { .. } => remove_member(ops, name, ANY_ADDRESS, Some(&node)).await,
        Remedy::Resign { .. } => remove_member(ops, name, ANY_ADDRESS, Some(&node)).await,

        Remedy::Leave { .. } if is_drained => ops.delete_node(&node).await,
        Remedy::Leave { .. } | Remedy::DrainSelf { .. } => ops.drain(&node, DrainFor::Leave).await,

        // If the cordon was removed after the drain, the machine may have new pods, so it is drained again.
        Remedy::Reboot { .. } if is_drained && node.cordoned => {
            ops.change_node(&node, NodeChange::OrderReboot).await
        }
        Remedy::Reboot { forced, .. } => ops.drain(&node, DrainFor::Reboot { forced: *forced }).await,
        Remedy::Withdraw { .. } | Remedy::Settle { .. } => {
            ops.change_node(&node, NodeChange::ClearOrderAndCordon).await
        }

        // The cloud has terminated `instance`, which Kubernetes has not noticed yet.
        Remedy::MarkSilent { .. } if node.is_kubelet_silent() => Outcome::AlreadySo,
        Remedy::MarkSilent { instance, .. } if node.instance.as_ref() != Some(instance) => {
            Outcome::Refused(format!("node {name} is another instance now"))
        }
        Remedy::MarkSilent { .. } => ops.change_node(&node, NodeChange::MarkReadyUnknown).await,

        Remedy::Free { .. } if node.is_ready() => Outcome::Refused(format!("node {name} is Ready")),
        Remedy::Free { .. } => ops.change_node(&node, NodeChange::SetOutOfService(true)).await,
        Remedy::Readmit { .. } => ops.change_node(&node, NodeChange::SetOutOfService(false)).await,

        // Not reached, because `carry_out` handles this remedy itself.
        Remedy::RemoveMember { .. } => Outcome::Refused(format!("there is a Node named {name}")),
    }
}

/// Removes a member directly in etcd. It is identified by name, and by `address` if there is one.
async fn remove_member<H: ClusterOps>(
    ops: &mut H,
    name: &str,
    address: Option<IpAddr>,
    node: Option<&NodeSeen>,
) -> Outcome {
    let members = match ops.members().await {
        Known::Yes(members) => members,
        Known::Absent => return Outcome::Failed("etcd lists no members".to_owned()),
        Known::Unknown(unread) => return Outcome::Failed(unread.to_string()),
    };
    let mut matching: Vec<&EtcdMember> = members.iter().filter(|member| member.seen.node == name).collect();
    if matching.is_empty() {
        return Outcome::AlreadySo;
    }

    if address.is_some() {
        matching.retain(|member| member.seen.address == address);
    }
    let [member] = matching[..] else {
        let at = address.map_or_else(String::new, |address| format!(" at {address}"));
        return Outcome::Refused(format!("etcd does not list exactly one member named {name}{at}"));
    };
    ops.remove(member, node).await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::decide::heal::VolumeState;
    use crate::founding::testing::id;
    use crate::types::{Datastore, NodeReady};

    /// A fake cluster that records every step.
    struct Written {
        node: Known<NodeSeen>,
        members: Known<Vec<EtcdMember>>,
        is_drained: bool,
        done: Vec<String>,
    }

    impl Written {
        fn does(&mut self, step: String) -> Outcome {
            self.done.push(step);
            Outcome::Done
        }
    }

    impl ClusterOps for Written {
        async fn node(&mut self, _name: &str) -> Known<NodeSeen> {
            self.node.clone()
        }
        async fn members(&mut self) -> Known<Vec<EtcdMember>> {
            self.members.clone()
        }
        async fn remove(&mut self, member: &EtcdMember, node: Option<&NodeSeen>) -> Outcome {
            assert_eq!(node, self.node.yes(), "the removal names the Node that was checked");
            self.does(format!("remove {}", member.id))
        }
        async fn delete_node(&mut self, node: &NodeSeen) -> Outcome {
            self.does(format!("delete {}", node.uid))
        }
        async fn change_node(&mut self, _node: &NodeSeen, change: NodeChange<'_>) -> Outcome {
            self.does(format!("{change:?}"))
        }
        async fn drain(&mut self, _node: &NodeSeen, _: DrainFor) -> Outcome {
            self.does("drain".to_owned())
        }
        fn is_drained(&self, _name: &str) -> bool {
            self.is_drained
        }
    }

    /// [`Written`] never waits, so one poll is enough.
    fn carried_out(world: &mut Written, remedy: &Remedy) -> Outcome {
        match pin!(carry_out(world, remedy)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(outcome) => outcome,
            Poll::Pending => panic!("the remedy waits"),
        }
    }

    fn at(n: u8) -> IpAddr {
        [10, 0, 0, n].into()
    }

    fn node(ready: bool, deleting: bool) -> Known<NodeSeen> {
        Known::Yes(NodeSeen {
            instance: None,
            keys: None,
            name: "c".into(),
            uid: "u1".into(),
            ready: Known::Yes(if ready { NodeReady::Ready } else { NodeReady::NotReady }),
            identity: None,
            order: None,
            cordoned: false,
            ready_changed_unix: None,
            server: true,
            deleting,
            addresses: vec![at(3)],
            volume_state: VolumeState::default(),
        })
    }

    fn member(id: u64, name: &str, n: u8) -> EtcdMember {
        EtcdMember {
            id,
            seen: MemberSeen {
                node: name.into(),
                learner: false,
                address: Some(at(n)),
                datastore: Datastore::Etcd,
            },
        }
    }

    #[test]
    fn each_remedy_does_its_step_and_nothing_to_another_of_the_same_name() {
        let name = || "c".to_owned();
        let remove = |uid: &str| Remedy::Remove {
            name: name(),
            uid: uid.into(),
            address: Some(at(3)),
            evidence: Vec::new(),
        };
        let removal = |n, uid: Option<&str>, is_given_up| Remedy::RemoveMember {
            name: name(),
            address: at(n),
            uid: uid.map(str::to_owned),
            loss: if is_given_up { Loss::GivenUp } else { Loss::Silent },
            evidence: Vec::new(),
        };
        let member_of = |n| removal(n, None, false);
        let demote = |uid: &str| Remedy::Demote { name: name(), uid: uid.into() };
        let leave = || Remedy::Leave { name: name(), stuck: false };
        let stuck = || Remedy::Leave { name: name(), stuck: true };
        let promote = Remedy::Promote { name: name(), machine: id(3) };
        let order = format!("{:?}", NodeChange::OrderServer(&id(3)));
        let settle = Remedy::Settle { name: name() };
        let free = |uid: &str| Remedy::Free {
            name: name(),
            uid: uid.into(),
            address: None,
            by: crate::decide::heal::GoneProof::for_test(),
        };
        let forget = |uid: &str| Remedy::Forget { name: name(), uid: uid.into() };
        let mark =
            |uid: &str| Remedy::MarkSilent { name: name(), uid: uid.into(), instance: "aws i-1".into() };
        let on = |instance: &str| {
            node(true, false).map(|node| NodeSeen { instance: Some(instance.into()), ..node })
        };
        let unread = || Known::unknown("the Node", "no answer");
        let with = |ready| node(false, false).map(|node| NodeSeen { ready: Known::Yes(ready), ..node });
        let silent = || with(NodeReady::Unheard("silent".into()));
        let with_volume = |freed| {
            silent().map(|node| NodeSeen {
                volume_state: VolumeState {
                    has_volumes: true,
                    is_declared_destroyed: freed,
                    is_freed: freed,
                },
                ..node
            })
        };
        // Columns: remedy, its Node, whether it was drained, expected steps.
        let cases: &[(Remedy, Known<NodeSeen>, bool, &[&str])] = &[
            (remove("u1"), silent(), false, &["delete u1"]),
            (remove("u1"), with_volume(false), false, &[]),
            (remove("u1"), with_volume(true), false, &["delete u1"]),
            (remove("u1"), node(false, false), false, &[]),
            (remove("u1"), node(true, false), false, &[]),
            (remove("u0"), silent(), false, &[]),
            (remove("u1"), Known::Absent, false, &[]),
            (remove("u1"), unread(), false, &[]),
            (member_of(3), Known::Absent, false, &["remove 33"]),
            (member_of(3), node(false, true), false, &["remove 33"]),
            (removal(3, Some("u1"), false), silent(), false, &["remove 33"]),
            (removal(3, Some("u1"), false), with(NodeReady::NotReady), false, &["remove 33"]),
            (removal(3, Some("u1"), false), node(true, false), false, &[]),
            (removal(3, Some("u0"), false), with(NodeReady::NotReady), false, &[]),
            (member_of(3), with(NodeReady::NotReady), false, &[]),
            (member_of(3), node(true, false), false, &[]),
            (removal(3, Some("u1"), true), node(true, false), false, &["remove 33"]),
            (removal(3, Some("u0"), true), node(true, false), false, &[]),
            (member_of(4), Known::Absent, false, &[]),
            (member_of(3), unread(), false, &[]),
            (demote("u1"), node(true, false), false, &["remove 33"]),
            (leave(), node(true, false), false, &["drain"]),
            (leave(), node(true, false), true, &["delete u1"]),
            (leave(), node(true, true), true, &[]),
            (leave(), Known::Absent, false, &["remove 33"]),
            (demote("u0"), node(true, false), true, &[]),
            (demote(""), Known::Absent, false, &["remove 33"]),
            (demote(""), node(true, true), true, &[]),
            (stuck(), node(true, true), true, &["remove 33"]),
            (stuck(), node(true, false), true, &["delete u1"]),
            (promote.clone(), node(true, false), false, &[&order]),
            (promote, Known::Absent, true, &[]),
            (settle.clone(), node(true, false), true, &["ClearOrderAndCordon"]),
            (settle, unread(), true, &[]),
            (Remedy::DrainSelf { name: name() }, node(true, false), false, &["drain"]),
            (free("u1"), node(false, false), false, &["SetOutOfService(true)"]),
            (free("u1"), node(true, false), false, &[]),
            (free("u0"), node(false, false), false, &[]),
            (forget("u1"), silent(), false, &["delete u1"]),
            (forget("u1"), with_volume(false), false, &[]),
            (forget("u0"), silent(), false, &[]),
            (forget("u1"), with(NodeReady::NotReady), false, &[]),
            (mark("u1"), on("aws i-1"), false, &["MarkReadyUnknown"]),
            (mark("u0"), on("aws i-1"), false, &[]),
            (mark("u1"), on("aws i-2"), false, &[]),
            (Remedy::Readmit { name: name() }, node(true, false), false, &["SetOutOfService(false)"]),
        ];
        for (remedy, node, is_drained, wanted) in cases {
            let members = vec![member(11, "a", 1), member(22, "b", 2), member(33, "c", 3)];
            let mut world = Written {
                node: node.clone(),
                members: Known::Yes(members),
                is_drained: *is_drained,
                done: Vec::new(),
            };
            carried_out(&mut world, remedy);
            assert_eq!(world.done, *wanted, "{remedy:?} {node:?} {is_drained}");
        }
    }

    #[test]
    fn a_member_that_cannot_be_told_from_another_stays() {
        let demote = Remedy::Demote { name: "c".into(), uid: String::new() };
        let twins = Known::Yes(vec![member(33, "c", 3), member(34, "c", 4)]);
        for (members, wanted) in [
            (twins, Outcome::Refused("etcd does not list exactly one member named c".into())),
            (Known::Yes(vec![member(11, "a", 1)]), Outcome::AlreadySo),
            (
                Known::unknown("the members", "no answer"),
                Outcome::Failed("cannot read the members: no answer".into()),
            ),
        ] {
            let mut world = Written { node: Known::Absent, members, is_drained: true, done: Vec::new() };
            assert_eq!(carried_out(&mut world, &demote), wanted);
            assert!(world.done.is_empty());
        }
    }
}
