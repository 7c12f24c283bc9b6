//! The facts that healing reads. The healer is the one server that holds the healing Lease and replaces failed
//! servers; each of its actions is a "remedy". An identity is a machine's `NodeId`, which a server records on its Node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::decide::recover::{FoldRequest, RecoverRequest};
use crate::decide::since::Since;
use crate::gossip::{Ask, Claim, Role};
use crate::k3s::lease::{AUTHORITY_PERIOD, DURATION};
use crate::types::receipt::{OrderId, OrderKind};
use crate::types::{Instance, InstancesSeen, Instant, KeyState, Known, NodeId, NodeReady, Pause, Why};

pub use crate::decide::heal::evidence::Reach;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseHolder {
    /// The holder's identity, as written in the Lease.
    pub id: String,
    /// The time since boot until which this node may act as the holder; `None` if it is not the holder.
    pub until: Option<Instant>,
}

/// The healer's order to a machine, given as a label on its Node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    /// An agent becomes a server.
    Server,
    /// A drained machine reboots.
    Reboot,
}

impl Order {
    /// The label's value.
    pub fn word(self) -> &'static str {
        match self {
            Order::Server => "server",
            Order::Reboot => "reboot",
        }
    }

    pub fn read(word: &str) -> Option<Self> {
        [Order::Server, Order::Reboot].into_iter().find(|order| order.word() == word)
    }
}

/// A Node that is a server or carries an order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSeen {
    pub name: String,
    /// Distinguishes it from a later Node of the same name.
    pub uid: String,
    pub ready: Known<NodeReady>,
    /// When `ready` last changed, in seconds since 1970, by the clock of whoever wrote it.
    pub ready_changed_unix: Option<i64>,
    /// The identity that served under this name.
    pub identity: Option<String>,
    pub instance: Option<Instance>,
    pub order: Option<Order>,
    /// Whether Muster cordoned it.
    pub cordoned: bool,
    /// Whether it has an etcd member.
    pub server: bool,
    pub deleting: bool,
    pub addresses: Vec<IpAddr>,
    pub volume_state: VolumeState,
    /// The encryption keys for Secrets that its server has.
    pub keys: Option<KeyState>,
}

/// The state of a machine's volumes. While the machine may still write to them, Kubernetes gives them to no other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VolumeState {
    /// Whether a volume is attached to it, or one of its pods may use one. NFS needs no attachment.
    pub has_volumes: bool,
    /// Whether its Node is marked as destroyed.
    pub is_declared_destroyed: bool,
    /// Whether Muster or an operator has requested that Kubernetes free everything.
    pub is_freed: bool,
}

impl NodeSeen {
    pub fn is_ready(&self) -> bool {
        self.ready == Known::Yes(NodeReady::Ready)
    }

    /// Whether Kubernetes has lost contact with its kubelet. A Node that is merely not Ready may have just
    /// been registered by the name's new owner.
    pub fn is_kubelet_silent(&self) -> bool {
        matches!(self.ready, Known::Yes(NodeReady::Unheard(_)))
    }

    /// The condition for every deletion that rests on a machine's silence. Kubernetes starts the pods of a
    /// deleted Node elsewhere, while a machine that is only cut off keeps writing to its volumes.
    pub fn is_safe_to_delete(&self) -> bool {
        self.is_kubelet_silent() && (!self.volume_state.has_volumes || self.volume_state.is_freed)
    }

    /// Whether this machine has served under the Node's name.
    pub fn belongs_to(&self, machine: &NodeId) -> bool {
        self.identity.as_deref() == Some(machine.as_str())
    }

    /// Whether the Node must stay, with its labels, taints and pods, when the etcd member of its name is removed.
    /// It must if the machine of `claim` still uses the Node, but not that member.
    pub fn is_kept_for(&self, claim: &Claim) -> bool {
        // A machine without etcd data may already claim to be a server again. It then asks for its name to be freed.
        let has_no_data =
            matches!(claim.role, Role::Undecided | Role::Agent) || claim.asks() == Some(Ask::Name);
        // It is the Node's own server, which has given up its member by discarding its etcd data.
        let has_given_up = self.belongs_to(&claim.owner) && has_no_data;
        // It registered the Node as an agent, and may have been promoted since.
        let ran_as_agent =
            matches!(claim.role, Role::Server | Role::Agent) && self.is_agent_node_at(claim.address);

        self.name == claim.name && (has_given_up || ran_as_agent)
    }

    /// Whether no server has ever run under this Node. An etcd member of its name then belongs to an earlier
    /// machine.
    pub fn is_agent_node(&self) -> bool {
        !self.server && self.identity.is_none()
    }

    pub fn is_agent_node_at(&self, address: IpAddr) -> bool {
        self.is_agent_node() && self.addresses.contains(&address)
    }
}

/// The request that `muster leave` left for the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaveRequest {
    /// The reason, for the log.
    pub reason: String,
    /// Whether a person accepts that pods end against their disruption budgets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignores_budgets: bool,
    /// Whether the machine goes down anyway, after a cloud's termination notice or at a power-off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unattended: bool,
    /// When the command was run. A new value makes Muster retry a blocked drain at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked_unix: Option<i64>,
}

impl LeaveRequest {
    /// The key that all unattended requests share, because a machine goes down only once in a boot.
    pub(crate) const UNATTENDED_KEY: &str = "unattended";

    pub fn id(&self) -> OrderId {
        if self.unattended {
            return OrderId::new(OrderKind::Leave, Self::UNATTENDED_KEY);
        }
        let suffix = if self.ignores_budgets { ",ignore-budgets" } else { "" };
        OrderId::new(OrderKind::Leave, format!("{}{suffix}", self.asked_unix.unwrap_or(0)))
    }

    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), ..Self::default() }
    }

    pub fn by_person(reason: impl Into<String>, ignores_budgets: bool, now_unix: i64) -> Self {
        Self { ignores_budgets, asked_unix: Some(now_unix), ..Self::new(reason) }
    }

    pub fn unattended(reason: impl Into<String>) -> Self {
        Self { unattended: true, ..Self::new(reason) }
    }

    /// Whether the drain waits indefinitely for a disruption budget.
    pub fn stops_at_budgets(&self) -> bool {
        !self.ignores_budgets && !self.unattended
    }
}

/// Everything that healing reads: the cluster as a server surveys it, and the parts about this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealSeen {
    /// The healer's Lease.
    pub lease: Known<LeaseHolder>,
    /// The Lease of the one server that may restart now.
    pub turn: Known<LeaseHolder>,
    /// Nodes of servers, and Nodes that Muster has cordoned or marked as destroyed.
    pub nodes: Known<Vec<NodeSeen>>,
    /// Whether `nodes` was read before this server's last remedy, and may not show it.
    pub predates_remedy: bool,
    /// The healer's last list of all Nodes.
    pub census: Option<std::sync::Arc<Census>>,
    /// The Nodes whose kubelet has missed a renewal of its Lease. Only a healer in a cloud looks for them.
    pub overdue_nodes: BTreeSet<String>,
    /// The machines that have left the cluster, as this server announces them.
    pub departed: Vec<NodeId>,
    pub instances: InstancesSeen,
    /// The result of a direct probe of each member.
    pub reach: BTreeMap<IpAddr, Reach>,
    /// Addresses that live machines claim and do not send from. Anyone with the token could forge such a claim.
    pub unproven_addresses: BTreeSet<IpAddr>,
    /// Addresses of destroyed machines, with the source of each report.
    pub terminated: BTreeMap<IpAddr, String>,
    pub draining: Option<String>,
    /// The last machine that this process has drained.
    pub drained: Option<String>,
    /// The machines whose last drain, for a reboot or for leaving, was blocked by pods, by name.
    pub held_drains: BTreeMap<String, super::HeldDrain>,
    pub since: Since,
    /// The verdict on each server; none while the members or the Nodes cannot be read.
    pub server_verdicts: Option<Vec<super::JudgedServer>>,
    pub own: OwnSeen,
    pub requests: Requests,
}

/// This machine's Node and its etcd data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnSeen {
    pub node: Known<()>,
    pub order: Option<Order>,
    /// The identity that is recorded on its Node.
    pub node_identity: Known<NodeId>,
    /// The cloud instance that is recorded on its Node.
    pub instance: Option<Instance>,
    /// The end of etcd's log, while its member does not vote.
    pub log: Option<crate::types::LogEnd>,
    /// The last revision in etcd's database, read along with the log.
    pub revision: Option<u64>,
    /// Whether etcd's log lists this member as a voter. Read only while this machine joins and no server answers.
    pub votes_by_log: bool,
    /// Whether etcd's log has this member's committed removal. Read along with the end of the log.
    pub is_removed_by_log: bool,
    pub wal: Known<()>,
    /// The tombstone that etcd leaves when the cluster has removed this member.
    pub tombstone: Known<()>,
}

/// Requests to this machine from an operator or a cloud.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Requests {
    pub pause: Option<Pause>,
    /// From `muster leave`, or from a termination notice that Muster acts on.
    pub leave: Option<LeaveRequest>,
    /// A cloud's termination notice for this machine; `None` if the configuration ignores notices.
    pub notice: Option<String>,
    /// Why Muster does not act on that notice.
    pub notice_ignored_because: Option<Why>,
    pub recover: Option<RecoverRequest>,
    /// An operator's request to give up this machine's cluster, and to join another one.
    pub fold: Option<FoldRequest>,
    pub drill: Option<super::DrillRequest>,
    /// A request to recover or fold that cannot be read, and is not carried out.
    pub unreadable_request: Option<Why>,
    pub unreadable_leave_request: Option<Why>,
}

impl HealSeen {
    /// The Nodes in `nodes`, which are not all Nodes of the cluster. Empty while they cannot be read.
    pub fn listed_nodes(&self) -> impl Iterator<Item = &NodeSeen> {
        self.nodes.yes().into_iter().flatten()
    }

    pub fn overdue_agents(&self) -> impl Iterator<Item = &NodeSeen> {
        self.listed_nodes()
            .filter(|node| !node.server && !node.deleting && self.overdue_nodes.contains(&node.name))
    }

    /// The Nodes whose kubelet was silent in the last list of all Nodes.
    pub fn silent_nodes(&self) -> impl Iterator<Item = &NodeSeen> {
        self.census.iter().flat_map(|census| &census.silent)
    }

    pub fn node(&self, name: &str) -> Option<&NodeSeen> {
        self.listed_nodes().find(|node| node.name == name)
    }

    pub fn deleting_for(&self, node: &NodeSeen, now: Instant) -> Duration {
        match self.since.deleting.get(&node.uid) {
            Some(since) if node.deleting => now - *since,
            _ => Duration::ZERO,
        }
    }

    /// Whether this node may act as the healer now.
    pub fn holds_healer_lease(&self, now: Instant) -> bool {
        self.lease.yes().and_then(|holder| holder.until).is_some_and(|until| now < until)
    }

    /// Whether this node may still act on a decision made from these facts. The current `lease` must be this node's,
    /// and no other node may have held it since `self.lease` was read.
    pub fn still_holds_healer_lease(&self, lease: &Known<LeaseHolder>, now: Instant) -> bool {
        let until = |lease: &Known<LeaseHolder>| lease.yes().and_then(|holder| holder.until);
        let Some(earlier_until) = until(&self.lease) else { return false };

        // After a renewal, the holder may act for `AUTHORITY_PERIOD`, which ends at `until`. Nobody else can take the
        // Lease for the longer `DURATION`, so until then this node's hold on it is unbroken.
        let earliest_takeover = earlier_until + DURATION.saturating_sub(AUTHORITY_PERIOD);
        let unbroken = now < earliest_takeover;
        unbroken && until(lease).is_some_and(|until| now < until)
    }
}

/// A listing of all Nodes of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Census {
    /// When the listing began.
    pub taken: Instant,
    pub names: BTreeSet<String>,
    /// The Nodes whose kubelet is silent.
    pub silent: Vec<NodeSeen>,
    /// How many Nodes the pod network has room for, if Kubernetes divides it among them.
    pub pod_ranges: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decision_outlasts_slow_questions_only_while_the_lease_is_renewed() {
        let s = Instant::from_secs;
        let renewed = |at: Option<u64>| {
            Known::Yes(LeaseHolder { id: "a".to_owned(), until: at.map(|at| s(at) + AUTHORITY_PERIOD) })
        };
        let seen = HealSeen { lease: renewed(Some(100)), ..HealSeen::default() };
        assert!(seen.still_holds_healer_lease(&renewed(Some(100)), s(108)));
        assert!(
            seen.still_holds_healer_lease(&renewed(Some(106)), s(111)),
            "a silent server takes five seconds to ask"
        );
        assert!(!seen.still_holds_healer_lease(&renewed(Some(100)), s(109)), "it was not renewed");
        assert!(!seen.still_holds_healer_lease(&renewed(None), s(105)), "a renewal failed");
        assert!(!seen.still_holds_healer_lease(&Known::unknown("the Lease", "no answer"), s(105)));
        assert!(
            !seen.still_holds_healer_lease(&renewed(Some(115)), s(115)),
            "another may have held it meanwhile"
        );
        assert!(
            !HealSeen::default().still_holds_healer_lease(&renewed(Some(100)), s(101)),
            "it decided without it"
        );
    }
}
