//! When each fact about the cluster and its members became true, so that rules can wait for a grace period.

use std::collections::BTreeMap;

use crate::decide::heal::Verdict;
use crate::types::{Instant, NodeId};

/// Each timer is the time at which its fact became true. It is absent while the fact does not hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Since {
    /// Each server's health verdict, by name.
    pub verdicts: BTreeMap<String, (Verdict, Instant)>,
    /// Servers that run and do not serve, by name.
    pub failing: BTreeMap<String, Instant>,
    /// Failing servers whose own Muster reports that they serve, by name.
    pub disputed: BTreeMap<String, Instant>,
    /// Machines that are joining as servers, by name.
    pub joining: BTreeMap<String, Instant>,
    /// Peers that are unreachable in gossip.
    pub silent: BTreeMap<NodeId, Instant>,
    /// Live servers that claim to vote and are missing in this server's member list.
    pub unlisted_voters: BTreeMap<String, Instant>,
    /// Nodes that are being deleted, by uid.
    pub deleting: BTreeMap<String, Instant>,
    /// Nodes whose pods and volumes are being freed, by uid.
    pub freed: BTreeMap<String, Instant>,
    /// Nodes whose kubelet and Muster are both unreachable, by uid. Only the server that does the healing knows
    /// them.
    pub abandoned: BTreeMap<String, Instant>,
    /// Since when there are too many or too few servers.
    pub wrong_server_count: Option<Instant>,
    /// Since when this machine has a request to leave, but cannot read its own Node.
    pub own_node_unreadable: Option<Instant>,
    /// Since when this machine has no Node, or, for a server on an external database, no Node with a server's role.
    pub nodeless: Option<Instant>,
    /// Since when k3s is not ready with a release that is new on this machine.
    pub release_on_trial: Option<Instant>,
    /// Since when k3s runs with an expired TLS certificate, and is not Ready.
    pub certificate_expired: Option<Instant>,
    /// Since when this server serves, and no other cluster of its lineage prevails.
    pub prevailing: Option<Instant>,
    /// Since when this machine's cluster yields to one from which a restore has separated it.
    pub yielding: Option<Instant>,
    /// Whether the servers agreed on the keys for encrypting Secrets when the Nodes were last read.
    pub keys_agreed: bool,
    /// When this process last continued after a suspension, as of a paused virtual machine.
    pub resumed: Option<Instant>,
    pub departure: DepartureTimer,
    /// When the cloud gave notice that it will stop or terminate this machine.
    pub(super) notice: Option<Instant>,
    /// Whether `wrong_server_count` times a surplus of servers, and not a shortage.
    pub(super) has_too_many_servers: bool,
    /// When `unlisted_voters` was last updated.
    pub(super) unlisted_voters_updated_at: Instant,
    pub(super) last_tick: Option<Instant>,
}

/// The timers of this machine's departure from the cluster, as times since boot. All are `None` while it stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DepartureTimer {
    pub began_at: Option<Instant>,
    /// When the machine is stopped or terminated, whether or not it has left.
    pub deadline: Option<Instant>,
    /// Whether an autoscaling lifecycle hook keeps the machine running. It then has no deadline, and may take up to
    /// `HOOK_PERIOD` to leave.
    pub is_held_by_hook: bool,
    /// Whether its shutdown has begun.
    pub is_powering_off: bool,
    /// When a machine was last seen that could replace this one.
    pub successor_seen_at: Option<Instant>,
    /// When a machine was last seen that should replace this one, but cannot.
    pub unfit_successor_seen_at: Option<Instant>,
}
