//! The read-only view that a feature decides on. The healer is the one server that repairs the cluster. A hazard is
//! a condition that blocks an operation. A recovery rebuilds etcd from one server after a lost quorum.
//! A claim is what a machine gossips about itself.

use std::borrow::Cow;
use std::time::Duration;

use super::influence::Condition;
use crate::config::Settings;
use crate::config::discovery::CloudSettings;
use crate::decide::admission::{Admitted, Operation, Refusal, to};
use crate::decide::change::RestartSeen;
use crate::decide::facts::{DiscoverySeen, K3sSeen, NodeFacts};
use crate::decide::heal::{HeldDrain, NodeSeen, Order, Requests};
use crate::founding::HashedParameters;
use crate::gossip::{Claim, PeerView, Role};
use crate::ledger::Record;
use crate::types::{Datastore, Hazard, InstancesSeen, Instant, Known, MemberSeen, NodeId, Why};

#[derive(Clone)]
pub struct View<'a, F = ()> {
    /// The feature's own facts.
    pub own: &'a F,
    /// Time since boot.
    pub now: Instant,
    pub node: &'a NodeFacts,
    pub record: &'a Record,
    pub peers: &'a PeerView,
    pub k3s: &'a K3sSeen,
    /// The facts that can make a planned restart of k3s due here, such as changed settings or expiring certificates.
    pub restart: &'a RestartSeen,
    /// What the features report about this machine, such as whether pods run.
    pub condition: &'a Condition,
    /// The Nodes of servers, and those that Muster has cordoned or marked as destroyed.
    pub nodes: &'a Known<Vec<NodeSeen>>,
    pub requests: &'a Requests,
    pub discovery: &'a DiscoverySeen,
    pub instances: &'a InstancesSeen,
    pub core: &'a dyn Core,
}

impl<F: Clone> Copy for View<'_, F> {}

/// Questions that the core answers for its own rules, too, so that no feature needs a second implementation.
pub trait Core {
    // This machine.
    /// Whether this machine is a server of the cluster that is a voting member and whose API is ready.
    fn serves(&self) -> bool;
    /// Whether this machine's Node is Ready and, for the server role, it also votes and its API is ready.
    fn is_ready(&self, role: Role) -> bool;
    /// Whether the k3s service of this role is known to be active or starting.
    fn runs(&self, role: Role) -> bool;
    /// Whether the k3s service of this role is known to be inactive or failed. This is not `!runs`: both are false
    /// while the service's state is unknown, for example.
    fn is_stopped(&self, role: Role) -> bool;
    /// Whether this machine holds the healer's Lease.
    fn is_healer(&self) -> bool;
    /// How long this Muster has run.
    fn running_for(&self) -> Duration;
    fn zone<'a>(&'a self, settings: &'a Settings) -> &'a str;
    /// The order that the healer has written on this machine's Node: `Absent` if there is none, and `Unknown` if the
    /// Node was not found.
    fn order(&self) -> Known<Order>;
    /// Describes this machine's firewall, unless it is known to let k3s through.
    fn describe_firewall(&self) -> Option<Why>;
    /// This machine's values of the settings that every machine of a cluster must share, with their hash.
    fn parameters(&self) -> &HashedParameters;

    // The cluster.
    fn datastore(&self) -> Datastore;
    /// The members that the local etcd lists; empty if there is no list.
    fn members(&self) -> &[MemberSeen];
    /// Whether the cluster lists the machine `id` as a voting member; `None` if that is unknown.
    fn is_voter(&self, id: &NodeId) -> Option<bool>;
    /// Whether a peer and this machine agree on the latest recovery.
    fn knows_current_recovery(&self, claim: &Claim) -> bool;
    /// How long the peer that published this claim has been silent; zero if it is not.
    fn silent_for(&self, claim: &Claim) -> Duration;
    /// A server that can admit a newcomer.
    fn find_join_server(&self) -> Option<&Claim>;
    /// The drain of the named Node that was given up because pods stayed; `None` if none is recorded.
    fn find_blocked_drain(&self, name: &str) -> Option<&HeldDrain>;

    // Admission: whether an operation may begin despite the current hazards.
    /// Whether a pause of the cluster is in force (`muster resume` ends it).
    fn is_paused(&self) -> bool;
    /// Whether this hazard is present: `Yes` with the reason, `Absent` if it is not, `Unknown` if that cannot be read.
    fn hazard(&self, hazard: Hazard) -> Known<Why>;
    /// Whether a feature reports this hazard, even if this machine is exempt from it.
    fn hazard_in_cluster(&self, hazard: Hazard) -> Known<Why>;
    /// Text for the operator that says what this operation must wait for; `None` if it may begin now.
    fn waits(&self, operation: Operation) -> Option<Cow<'static, str>>;
    /// Text that says what this operation must wait for before it requests its turn to restart; `None` if it may
    /// request it now. Unlike `waits`, it ignores `Hazard::Unhealthy`, so a request stands while another machine
    /// restarts.
    fn reason_to_delay_turn_request(&self, operation: Operation) -> Option<Cow<'static, str>>;
    /// Permits a new revision of the cluster's settings, or says which hazard forbids it. `overrides_pause` is whether
    /// the operator has ordered the revision in spite of a pause.
    fn admit_revision(&self, overrides_pause: bool) -> Result<Admitted<to::ChangeSettings>, Refusal>;

    // This machine's departure.
    /// How long ago this machine began to depart; zero if it has not.
    fn departing_for(&self) -> Duration;
    /// Whether this machine is going down without an operator's order, after a cloud's notice or at a power-off.
    fn is_unattended(&self) -> bool;
    /// Whether this machine will be terminated so soon that it must leave without a replacement and without a drain.
    fn is_short_of_time(&self) -> bool;
    /// Whether this machine, after a cloud's termination notice, can still wait for its pods to move within their
    /// disruption budgets.
    fn can_wait_for_pods(&self) -> bool;
    /// Whether another live server of this cluster votes, has a ready API, and is not departing.
    fn has_staying_server(&self) -> bool;
    /// Whether this machine refuses to be terminated, so that its autoscaling group may keep it.
    fn refuses_termination(&self) -> bool;
}

impl<'a, F> View<'a, F> {
    /// The same view with other facts.
    pub fn with<G>(self, own: &'a G) -> View<'a, G> {
        let Self { now, node, record, peers, k3s, restart, condition, .. } = self;
        let Self { nodes, requests, discovery, instances, core, .. } = self;
        View {
            own,
            now,
            node,
            record,
            peers,
            k3s,
            restart,
            condition,
            nodes,
            requests,
            discovery,
            instances,
            core,
        }
    }

    /// The same view without the feature's facts, for a rule that the core shares with features.
    pub fn shared(self) -> View<'a> {
        self.with(&())
    }

    /// Whether this server is the one that looks after Muster's objects in the API.
    pub fn manages_objects(&self) -> bool {
        self.core.serves() && self.core.is_healer() && self.record.pending_adoption_step().is_none()
    }

    /// How long ago something began; zero if it has not.
    pub fn age(&self, since: impl Into<Option<Instant>>) -> Duration {
        since.into().map_or(Duration::ZERO, |since| self.now - since)
    }

    /// Every peer's latest claim, and whether the peer is live.
    pub fn claims(&self) -> impl Iterator<Item = (&'a Claim, bool)> + use<'a, F> {
        self.peers.peers.values().map(|peer| (&*peer.claim, peer.live))
    }

    /// Every peer's latest claim, even if the peer is no longer live.
    pub fn heard(&self) -> impl Iterator<Item = &'a Claim> + use<'a, F> {
        self.claims().map(|(claim, _)| claim)
    }

    pub fn live(&self) -> impl Iterator<Item = &'a Claim> + use<'a, F> {
        self.peers.live()
    }

    /// The live machines of this machine's own cluster; none without a certificate.
    pub fn live_members(&self) -> impl Iterator<Item = &'a Claim> + use<'a, F> {
        let peers = self.peers;
        self.record.certificate.iter().flat_map(|certificate| peers.live_in(&certificate.cluster_id))
    }

    /// The other live servers of this machine's cluster.
    pub fn other_servers(&self) -> impl Iterator<Item = &'a Claim> + use<'a, F> {
        let core = self.core;
        self.live_members()
            .filter(move |claim| claim.role == Role::Server && core.knows_current_recovery(claim))
    }

    /// The other live servers and agents. Those with a worker token are left out, because they must not be able to
    /// delay the servers.
    pub fn trusted_members(&self) -> impl Iterator<Item = &'a Claim> + use<'a, F> {
        self.live_members()
            .filter(|claim| matches!(claim.role, Role::Server | Role::Agent) && !claim.token.worker)
    }

    /// Whether a live peer with this name is a server that would vote if it had a quorum.
    pub fn has_live_voter_named(&self, name: &str) -> bool {
        self.live().any(|claim| claim.name == name && claim.could_vote())
    }

    /// Whether Muster can ask a cloud which instances are terminated.
    pub fn has_cloud(&self, settings: &Settings) -> bool {
        self.instances.own.is_some()
            || settings.discovery.clouds.iter().any(CloudSettings::looks_up_instances)
    }

    /// The Nodes; none while they cannot be read.
    pub fn listed_nodes(&self) -> impl Iterator<Item = &'a NodeSeen> + use<'a, F> {
        self.nodes.yes().into_iter().flatten()
    }

    pub fn find_node(&self, name: &str) -> Option<&'a NodeSeen> {
        self.listed_nodes().find(|node| node.name == name)
    }
}
