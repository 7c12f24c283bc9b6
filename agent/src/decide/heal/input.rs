//! The input and the output of choosing a remedy.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::remedy::Remedy;
use super::verdict::{Judged, OwnServer};
use super::{HealSeen, NodeSeen, quorum};
use crate::core::labels::WantedLabels;
use crate::core::zones::Zones;
use crate::core::{ClusterId, MemberSeen, NodeId, Phase, Why};
use crate::gossip::{Ask, Claim, Peer, Role, WantedRole};

/// The facts from which a remedy is chosen.
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    pub now: Duration,
    pub own: OwnServer<'a>,
    /// Its failure domain; empty when it knows none.
    pub zone: &'a str,
    /// Whether its own member votes.
    pub votes: bool,
    pub asks_for_reboot: bool,
    pub cluster: &'a ClusterId,
    /// Wanted servers.
    pub target: usize,
    /// How long a server must have been dead.
    pub grace: Duration,
    /// How long a promoted machine may take.
    pub patience: Duration,
    /// The first servers on the certificate: a live one that has no role yet is on its way.
    pub first: &'a [NodeId],
    /// Labels that machines of a role should have.
    pub labels: &'a WantedLabels,
    /// The members, as the local etcd lists them.
    pub members: &'a [MemberSeen],
    /// Their verdicts.
    pub judged: &'a [Judged],
    /// The others in gossip.
    pub peers: &'a BTreeMap<NodeId, Peer>,
    pub seen: &'a HealSeen,
}

/// The chosen remedy, or why there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Advice {
    /// What is wrong and why nothing is done about it, most important first.
    pub why: Vec<Why>,
    /// What to do, with its reason.
    pub remedy: Option<(Why, Remedy)>,
}

impl Advice {
    pub(super) fn wait(why: Why) -> Self {
        Self { why: vec![why], remedy: None }
    }

    pub(super) fn act(why: Why, remedy: Remedy) -> Self {
        Self { why: Vec::new(), remedy: Some((why, remedy)) }
    }
}

impl Input<'_> {
    /// How long a server has had its verdict.
    pub(super) fn age(&self, judged: &Judged) -> Duration {
        match self.seen.since.verdicts.get(&judged.name) {
            Some((verdict, since)) if *verdict == judged.verdict => self.now.saturating_sub(*since),
            _ => Duration::ZERO,
        }
    }

    pub(super) fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.learner).count()
    }

    pub(super) fn node(&self, name: &str) -> Option<&NodeSeen> {
        self.seen.nodes.yes()?.iter().find(|node| node.name == name)
    }

    pub(super) fn of_cluster(&self) -> impl Iterator<Item = &Claim> {
        let live = self.peers.values().filter(|peer| peer.live).map(|peer| &*peer.claim);
        live.filter(|claim| claim.is_of(self.cluster))
    }

    /// Servers that are known to live.
    pub(super) fn alive(&self) -> BTreeSet<String> {
        quorum::living(self.cluster, self.peers, self.votes.then_some(self.own.name))
    }

    /// Agents that may become servers, the fittest first.
    pub(super) fn spares(&self) -> Vec<&Claim> {
        let ordered = |name: &str| self.node(name).is_some_and(|node| node.order.is_some());
        let mut spares: Vec<&Claim> = self
            .of_cluster()
            .filter(|claim| claim.role == Role::Agent && claim.eligible)
            .filter(|claim| matches!(claim.wants, WantedRole::Auto | WantedRole::Server))
            .filter(|claim| claim.phase == Phase::Serving && claim.ready == Some(true))
            .filter(|claim| !ordered(&claim.name))
            .collect();
        let zones = self.zones();
        spares.sort_by_key(|claim| {
            let rank = zones.rank(&claim.zone, claim.fitness.class);
            Reverse((claim.wants == WantedRole::Server, rank, Reverse(claim.owner.clone())))
        });
        spares
    }

    /// The number of live voters in each zone.
    pub(super) fn zones(&self) -> Zones<'_> {
        let servers = self.of_cluster().filter(|claim| claim.votes());
        Zones::of(servers.map(|claim| claim.zone.as_str()).chain(self.votes.then_some(self.zone)))
    }

    /// Future servers that etcd does not list yet and that have not timed out. `there` filters them.
    pub(super) fn coming(&self, there: impl Fn(&Peer) -> bool) -> Vec<&Claim> {
        let late = |name: &str| self.waited(name) >= self.patience;
        on_their_way(self.peers, self.cluster, self.first, self.members, there)
            .filter(|claim| claim.phase != Phase::Parked && !late(&claim.name))
            .collect()
    }

    /// How long a machine has been on its way to be a server.
    pub(super) fn waited(&self, name: &str) -> Duration {
        self.seen.since.on_way.get(name).map_or(Duration::ZERO, |since| self.now.saturating_sub(*since))
    }
}

/// Whether a joining machine keeps its place. A silent one may be rebooting, so it gets the same grace period
/// as a member.
pub fn keeps_place(peer: &Peer, silent: &BTreeMap<NodeId, Duration>, now: Duration, grace: Duration) -> bool {
    let since = silent.get(&peer.claim.owner).copied().unwrap_or(now);
    peer.live || now.saturating_sub(since) < grace
}

/// Machines that are joining as servers, or about to, and that etcd does not list. `there` filters them.
pub fn on_their_way<'a>(
    peers: &'a BTreeMap<NodeId, Peer>,
    cluster: &'a ClusterId,
    first: &'a [NodeId],
    members: &'a [MemberSeen],
    there: impl Fn(&Peer) -> bool,
) -> impl Iterator<Item = &'a Claim> {
    let listed = |name: &str| members.iter().any(|member| member.node == name);
    peers
        .values()
        .filter(move |peer| there(peer))
        .map(|peer| &*peer.claim)
        .filter(|claim| claim.is_of(cluster))
        .filter(|claim| {
            claim.role == Role::Server || (claim.role == Role::Undecided && first.contains(&claim.owner))
        })
        // A machine that leaves is not on its way to be a server.
        .filter(move |claim| claim.asks() != Some(Ask::Leaving) && !listed(&claim.name))
}
