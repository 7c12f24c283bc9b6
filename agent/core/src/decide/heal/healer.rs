//! The input of the healing rules, as the healer (the server that holds the healing Lease) sees it: etcd's members,
//! the verdict on each server's health, the spares in order of preference, and the servers that are still joining.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::NodeSeen;
use super::quorum::{MemberChange, QuorumRefusal, allows, has_member, voters};
use super::verdict::{JudgedServer, Verdict};
use crate::config::Settings;
use crate::decide::count_wanted_servers;
use crate::decide::hand_over::claim_departure;
use crate::decide::observed::Observed;
use crate::decide::view::is_to_be_a_server;
use crate::founding::Certificate;
use crate::gossip::{Claim, Departure, Peer, WantedRole};
use crate::types::zones::Zones;
use crate::types::{Instant, MemberSeen, NodeId, Phase};

/// The least time that a fact must last before healing acts on it, because claims and lists are read seconds apart.
pub const SETTLE_PERIOD: Duration = Duration::from_secs(8);

/// How long the deletion of a server's Node may take: k3s removes the member first, within seconds, and
/// retries forever if the Node lacks the metadata for that.
pub const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// How suitable a spare is for promotion. The fields are compared in this order, and the greater rank is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SpareRank {
    /// A new spare first checks whether it could replace a server with its settings.
    has_passed_settings_check: bool,
    wants_to_be_server: bool,
    has_fit_hardware: bool,
    /// The zone with the fewest servers is best.
    servers_in_zone: Reverse<usize>,
    /// Pods with local volumes cannot move away to make room for etcd, and prevent the servers' taints on the Node.
    has_no_local_volumes: bool,
    hardware_class: u8,
    /// The lowest ID breaks a tie.
    id: Reverse<NodeId>,
}

/// Exists only once the healer has read etcd's members and their Nodes.
#[derive(Clone, Copy)]
pub(in crate::decide) struct Healer<'a> {
    pub(in crate::decide) seen: &'a Observed,
    pub(in crate::decide) settings: &'a Settings,
    pub(in crate::decide) certificate: &'a Certificate,
    /// The members, as the local etcd lists them.
    pub(in crate::decide) members: &'a [MemberSeen],
    pub(in crate::decide) judged: &'a [JudgedServer],
}

impl Healer<'_> {
    /// How long a server has had its verdict. `Failing` (it runs, but does not serve) has a separate timer.
    pub(in crate::decide) fn verdict_age(&self, judged: &JudgedServer) -> Duration {
        if judged.verdict == Verdict::Failing {
            // A server that returns says so before its Node does, so that report restarts the grace period.
            let since = &self.seen.heal.since;
            let began = since.failing.get(&judged.name).copied();
            let disputed = since.disputed.get(&judged.name).copied();
            return self.seen.age(began.map(|began| disputed.map_or(began, |disputed| disputed.max(began))));
        }
        match self.seen.heal.since.verdicts.get(&judged.name) {
            Some((verdict, since)) if *verdict == judged.verdict => self.seen.age(*since),
            _ => Duration::ZERO,
        }
    }

    pub(in crate::decide) fn voter_count(&self) -> usize {
        voters(self.members).count()
    }

    pub(in crate::decide) fn wanted_servers(&self) -> usize {
        count_wanted_servers(self.seen, self.settings)
    }

    /// Why the machine of this name is leaving the cluster, if it is.
    pub(super) fn find_departure(&self, name: &str) -> Option<Departure> {
        if name == self.seen.node.name {
            return claim_departure(self.seen, self.settings);
        }

        self.seen.find_departure(name)
    }

    pub(in crate::decide) fn node(&self, name: &str) -> Option<&NodeSeen> {
        self.seen.heal.node(name)
    }

    /// Checks that a majority of voters is live both before and after a change.
    pub(in crate::decide) fn allows(&self, change: &MemberChange<'_>) -> Result<(), QuorumRefusal> {
        let mut alive = self.seen.live_voter_names(self.certificate);
        for failing in self.judged.iter().filter(|server| server.verdict == Verdict::Failing) {
            alive.remove(&failing.name);
        }
        allows(self.members, &alive, change)
    }

    /// The cluster's other live machines.
    pub(in crate::decide) fn live(&self) -> impl Iterator<Item = &Claim> {
        self.seen.live_in(self.certificate)
    }

    /// Agents that may become servers, the best first.
    pub(in crate::decide) fn spares(&self) -> Vec<&Claim> {
        // A Node that is already ordered to become a server, or to reboot, is not available.
        let has_order = |name: &str| self.node(name).is_some_and(|node| node.order.is_some());
        let is_up_to_date_spare = |claim: &Claim| {
            claim.is_spare() && crate::decide::shared_settings::has_current_revision(self.seen.view(), claim)
        };
        let mut spares: Vec<&Claim> =
            self.live().filter(|claim| is_up_to_date_spare(claim) && !has_order(&claim.name)).collect();
        let zones = self.zones();
        spares.sort_by_key(|claim| Reverse(self.rank_spare(claim, &zones)));
        spares
    }

    fn rank_spare(&self, spare: &Claim, zones: &Zones<'_>) -> SpareRank {
        let (has_fit_hardware, servers_in_zone, hardware_class) =
            zones.rank(&spare.zone, spare.fitness.class);
        SpareRank {
            has_passed_settings_check: !spare.checks_settings && spare.unusable.is_none(),
            wants_to_be_server: spare.wants == WantedRole::Server,
            has_fit_hardware,
            servers_in_zone,
            has_no_local_volumes: !self.has_local_volumes(&spare.name),
            hardware_class,
            id: Reverse(spare.owner.clone()),
        }
    }

    fn has_local_volumes(&self, name: &str) -> bool {
        self.seen.condition.local_pvcs.as_ref().is_some_and(|by_node| by_node.contains_key(name))
    }

    /// The number of live voters in each zone.
    pub(in crate::decide) fn zones(&self) -> Zones<'_> {
        let other_zones = self.live().filter(|claim| claim.votes()).map(|claim| claim.zone.as_str());
        let own_zone = self.seen.k3s.votes().then_some(self.seen.zone(self.settings));
        Zones::of(other_zones.chain(own_zone))
    }

    /// Future servers that etcd does not list yet and that have not timed out.
    pub(in crate::decide) fn joining_servers(&self, is_present: impl Fn(&Peer) -> bool) -> Vec<&Claim> {
        let is_late = |name: &str| self.joining_for(name) >= self.settings.healing.promotion_timeout;
        list_joining_servers(self.seen, self.certificate, self.members, is_present)
            .filter(|claim| claim.phase != Phase::Parked && !is_late(&claim.name))
            .collect()
    }

    /// How long a machine has been joining as a server.
    pub(in crate::decide) fn joining_for(&self, name: &str) -> Duration {
        self.seen.age(self.seen.heal.since.joining.get(name).copied())
    }
}

/// Whether a future server that etcd does not list still counts as joining.
pub fn still_counts_as_joining(
    peer: &Peer,
    silent_since: &BTreeMap<NodeId, Instant>,
    now: Instant,
    grace: Duration,
) -> bool {
    if peer.live {
        return true;
    }

    // The phase `Degraded` means that a machine has served before, so it shows a finished join just as a vote does.
    // If etcd does not list a server that had finished its join, then that server was removed.
    let had_finished_join = peer.claim.votes() || peer.claim.phase == Phase::Degraded;
    if had_finished_join {
        return false;
    }

    // It may be rebooting in the middle of its join, so it gets the same grace period as a member.
    let since = silent_since.get(&peer.claim.owner).copied().unwrap_or(now);
    now - since < grace
}

/// Machines that are joining as servers, or about to, and that etcd does not list.
pub fn list_joining_servers<'a>(
    seen: &'a Observed,
    certificate: &'a Certificate,
    members: &'a [MemberSeen],
    is_present: impl Fn(&Peer) -> bool,
) -> impl Iterator<Item = &'a Claim> {
    seen.peers
        .peers
        .values()
        .filter(move |peer| is_present(peer))
        .map(|peer| &*peer.claim)
        .filter(|claim| claim.is_in_cluster(&certificate.cluster_id))
        .filter(|claim| is_to_be_a_server(claim, certificate))
        .filter(move |claim| !claim.is_departing() && !has_member(members, &claim.name))
}

/// Whether a Node has been in deletion for so long that k3s may never remove its member.
pub(super) fn is_deletion_stuck(healer: &Healer<'_>, node: &NodeSeen) -> bool {
    healer.seen.heal.deleting_for(node, healer.seen.now) >= REMOVAL_TIMEOUT
}
