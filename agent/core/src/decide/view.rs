//! Queries on what a tick has observed, each implemented in one place. Rules call them; they never call a rule.
//!
//! A recovery is a numbered decision that one server continues the cluster alone, after the loss of its quorum.
//! "Vote" refers to etcd, and not to the founders' election.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::facts::{K3sSeen, UnitSeen};
use super::heal::quorum::{self, has_vote, voters};
use super::observed::Observed;
use crate::config::Settings;
use crate::founding::{Certificate, OpenRequest, RestoreKind};
use crate::gossip::{Ask, Claim, Departure, NoVote, Role, ServiceSigns};
use crate::k3s::K3sFault;
use crate::ledger::{Data, Record};
use crate::types::recovery::recovery_number;
use crate::types::{Datastore, Instant, Known, MemberSeen, NodeId, Phase, Rule, Why};

/// The messages of k3s when the cluster has removed this member, or never admitted it.
const REMOVAL_FAULTS: [Rule; 6] = [
    Rule::GateTombstone,
    Rule::K3sRemoved,
    Rule::K3sTombstoneNoServer,
    Rule::K3sNotAMember,
    Rule::K3sMembersDiffer,
    Rule::K3sLearnerStalled,
];

/// How long a member must run without a vote before it asks the others whether it is still a member. This is
/// longer than a start takes.
const VOTELESS_TIMEOUT: Duration = Duration::from_secs(30);

/// How suitable a server is to admit a newcomer. The fields count in this order, and the greatest value wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct JoinServerRank<'a> {
    /// This matters while k3s's passwords change, because k3s cannot go back to an older one.
    has_new_password: bool,
    is_staying: bool,
    is_founder: bool,
    lowest_id: Reverse<&'a NodeId>,
}

/// Queries about other machines.
impl Observed {
    /// Every peer's latest claim, and whether the peer is live.
    pub(super) fn claims(&self) -> impl Iterator<Item = (&Claim, bool)> {
        self.view().claims()
    }

    /// Every peer's latest claim, whether the peer is live or not.
    pub(super) fn heard(&self) -> impl Iterator<Item = &Claim> {
        self.view().heard()
    }

    /// Whether a peer has this address, or had it.
    pub fn has_peer_at(&self, address: IpAddr) -> bool {
        let mut peers = self.peers.peers.values();
        peers.any(|peer| peer.claim.address == address || peer.gossip_address.ip() == address)
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &Claim> {
        self.peers.live()
    }

    /// Machines of a cluster, and whether they are live.
    pub(super) fn claims_in_cluster<'a>(
        &'a self,
        certificate: &'a Certificate,
    ) -> impl Iterator<Item = (&'a Claim, bool)> {
        self.claims().filter(|(claim, _)| claim.is_in_cluster(&certificate.cluster_id))
    }

    pub(super) fn live_in<'a>(&'a self, certificate: &'a Certificate) -> impl Iterator<Item = &'a Claim> {
        self.peers.live_in(&certificate.cluster_id)
    }

    /// The live machines of this machine's own cluster; none without a certificate.
    pub(super) fn live_members(&self) -> impl Iterator<Item = &Claim> {
        self.view().live_members()
    }

    /// Whether a peer knows the same recovery as this machine. A peer that knows a later one counts only if this
    /// machine is no server. A server must accept the recovery first, even before it has data: once it has joined
    /// the survivor, it would take that cluster's quorum for a second cluster.
    pub(super) fn knows_current_recovery(&self, claim: &Claim) -> bool {
        let own = self.record.recovery.as_ref();
        let theirs = claim.recovery.as_ref();
        if recovery_number(own) == recovery_number(theirs) {
            return own.zip(theirs).is_none_or(|(own, theirs)| own.is_same_decision(theirs));
        }
        recovery_number(theirs) > recovery_number(own) && !is_server(&self.record)
    }

    /// Whether this machine may join through this peer. After `muster fold --into SERVER`, only that server is
    /// allowed. The restriction ends if that server has become an agent, or is itself joining.
    pub(super) fn may_join_through(&self, claim: &Claim) -> bool {
        let Some(fold) = &self.record.fold else { return true };
        let no_longer_serves = |peer: &Claim| peer.role == Role::Agent || peer.phase == Phase::Joining;
        fold.address == claim.address
            || self.live().any(|peer| peer.address == fold.address && no_longer_serves(peer))
    }

    /// The most suitable server of the cluster that can admit a newcomer.
    pub(super) fn find_join_server<'a>(&'a self, certificate: &Certificate) -> Option<&'a Claim> {
        self.live()
            .filter(|claim| {
                claim.serves()
                    && claim.is_in_cluster(&certificate.cluster_id)
                    && self.knows_current_recovery(claim)
            })
            .filter(|claim| self.may_join_through(claim))
            .max_by_key(|claim| JoinServerRank {
                has_new_password: has_new_password(self, claim),
                is_staying: !claim.is_departing(),
                is_founder: claim.owner == certificate.founder,
                lowest_id: Reverse(&claim.owner),
            })
    }

    /// Names of the cluster's live voters, including this server if it votes.
    pub(super) fn live_voter_names(&self, certificate: &Certificate) -> BTreeSet<String> {
        let others = self.live_in(certificate).filter(|claim| claim.votes());
        let mut names: BTreeSet<String> = others.map(|claim| claim.name.clone()).collect();
        if self.k3s.votes() {
            names.insert(self.node.name.clone());
        }
        names
    }

    /// Whether the other live voters keep the quorum of these members while this server is away.
    pub(super) fn others_keep_quorum(&self, certificate: &Certificate, members: &[MemberSeen]) -> bool {
        let others =
            self.live_voter_names(certificate).iter().filter(|name| **name != self.node.name).count();
        others >= quorum::servers_needed(members, voters(members).count())
    }

    /// Whether a live peer of this name is a server with its data, which would vote if etcd had a quorum.
    pub(super) fn has_live_voter_named(&self, name: &str) -> bool {
        self.view().has_live_voter_named(name)
    }

    /// Why this server would not vote even if etcd had a quorum.
    pub(crate) fn find_vote_obstacle(&self, record: &Record) -> Option<NoVote> {
        if self.k3s.votes() || self.datastore() == Datastore::Database {
            return None;
        }
        if record.is_joining_server() {
            return Some(NoVote::Joining);
        }
        if !record.is_member_server() {
            return None;
        }

        if self.is_removed() {
            Some(NoVote::Removed)
        } else if self.lacks_server_data() {
            Some(NoVote::DataMissing)
        } else if self.k3s.damage.is_read_only {
            Some(NoVote::ReadOnly)
        } else {
            super::damage::describe_etcd_damage(self).map(|_| NoVote::Damaged)
        }
    }

    /// Whether this server's etcd has learned that it was removed. A k3s that hangs leaves no tombstone, so etcd's log
    /// counts too.
    pub(super) fn is_removed(&self) -> bool {
        self.heal.own.tombstone.yes().is_some() || self.heal.own.is_removed_by_log
    }

    /// The members that the local etcd lists; empty if there is no list.
    pub fn own_members(&self) -> &[MemberSeen] {
        self.k3s.members.yes().map_or(&[], Vec::as_slice)
    }

    /// The other live servers of this machine's cluster.
    pub(super) fn other_servers(&self) -> impl Iterator<Item = &Claim> {
        self.view().other_servers()
    }

    pub(super) fn find_departure(&self, name: &str) -> Option<Departure> {
        self.live_members().find(|claim| claim.name == name)?.departure
    }

    /// Addresses of the cluster's live servers.
    pub fn servers(&self) -> BTreeSet<IpAddr> {
        self.live_members().filter(|claim| claim.role == Role::Server).map(|claim| claim.address).collect()
    }

    /// Whether a live machine has this Node's name or identity.
    pub(super) fn has_live_machine(&self, node: &super::heal::NodeSeen) -> bool {
        // `Ask::Name` says that an old Node of the same name blocks the machine's join, so the Node is not its own.
        let has_its_name = |claim: &Claim| claim.name == node.name && claim.asks() != Some(Ask::Name);

        self.live().any(|claim| has_its_name(claim) || node.belongs_to(&claim.owner))
    }

    pub(super) fn silent_since(&self, claim: &Claim) -> Option<Instant> {
        self.heal.since.silent.get(&claim.owner).copied()
    }

    /// Whether the cluster lists the machine `id` as a voter; `None` if that is unknown.
    pub(super) fn is_voter(&self, id: &NodeId) -> Option<bool> {
        if !self.k3s.votes() {
            return None;
        }
        let members = self.k3s.members.yes()?;
        let nodes = self.heal.nodes.yes()?;
        let votes = |name: &str| has_vote(members, name);
        Some(nodes.iter().any(|node| node.identity.as_deref() == Some(id.as_str()) && votes(&node.name)))
    }

    /// The request with which an operator allowed this machine to found a cluster in the current era.
    pub(super) fn open_request(&self) -> Option<&OpenRequest> {
        let request = self.permission.open_request.as_ref().filter(|request| request.era == self.record.era);
        self.record.pending_lone_restore().or(request)
    }

    /// The machine on which an operator allowed this founding, if any: this one or a live peer.
    pub(super) fn founding_allowed_on(&self) -> Option<&str> {
        if self.open_request().is_some() {
            return Some(&self.node.name);
        }
        self.live().find(|claim| claim.allows_founding(self.record.era)).map(|claim| &*claim.name)
    }

    /// Whether an operator is replacing the cluster of `era` with a backup: here, or on a live peer in a later era.
    pub(super) fn is_being_restored(&self, era: u64) -> bool {
        let restores = |claim: &Claim| {
            let kind = claim.annulment.as_ref().and_then(|annulment| annulment.restore);
            claim.restores.is_some() || kind == Some(RestoreKind::Alone)
        };
        self.record.restores.is_some() || self.live().any(|claim| claim.era > era && restores(claim))
    }
}

/// Queries about this machine.
impl Observed {
    /// The failure domain, from the configuration or a cloud's metadata. Empty if it is unknown or not a
    /// valid label value.
    pub fn zone<'a>(&'a self, settings: &'a Settings) -> &'a str {
        let found = || self.discovery.zone.as_deref().filter(|zone| crate::types::labels::zone(zone).is_ok());
        settings.zone.as_deref().or_else(found).unwrap_or_default()
    }

    /// How long ago something began; zero if it has not.
    pub(super) fn age(&self, since: impl Into<Option<Instant>>) -> Duration {
        self.view().age(since)
    }

    /// Whether this machine must stay drained. Pods may return once a request to leave is withdrawn.
    pub fn needs_own_drain(&self) -> bool {
        self.heal.requests.leave.is_some() || self.condition.needs_drain
    }

    pub(super) fn is_stopped(&self, role: Role) -> bool {
        matches!(self.unit_of(role), Known::Yes(UnitSeen::Inactive | UnitSeen::Failed))
    }

    fn unit_of(&self, role: Role) -> &Known<UnitSeen> {
        if role == Role::Server { &self.k3s.server_unit } else { &self.k3s.agent_unit }
    }

    pub(super) fn runs(&self, role: Role) -> bool {
        matches!(self.unit_of(role), Known::Yes(UnitSeen::Active | UnitSeen::Starting))
    }

    pub(super) fn may_run(&self, role: Role) -> bool {
        self.runs(role) || self.unit_of(role).is_unknown()
    }

    /// Whether this machine has joined: its own member votes and is healthy, the API is ready, and the Node
    /// is Ready. An agent needs only the last.
    pub(super) fn is_ready(&self, role: Role) -> bool {
        self.k3s.service(role).is_ready()
    }

    /// Whether this machine is a serving server: its own member votes, and its API is ready.
    pub fn serves(&self) -> bool {
        self.record.is_member_server() && self.k3s.serves()
    }

    /// Whether this machine has server data to lose. A machine that has not joined yet has none.
    pub(super) fn has_server_data_to_lose(&self) -> bool {
        is_server(&self.record) && !self.has_no_cluster_data()
    }

    /// Whether a server's data is missing from the disk. It is missing without etcd's log, whatever other
    /// files k3s has recreated.
    pub(super) fn lacks_server_data(&self) -> bool {
        self.k3s.server_data.is_absent() || self.heal.own.wal.is_absent()
    }

    /// Whether this machine has no data of a cluster. A joining machine has none until k3s has written a server's data.
    pub(super) fn has_no_cluster_data(&self) -> bool {
        match self.record.data {
            Data::None => true,
            Data::Joining { .. } => self.k3s.server_data.is_absent(),
            _ => false,
        }
    }

    /// Whether a member is this machine. A member without a name yet is matched by address.
    pub(super) fn is_own_member(&self, member: &MemberSeen) -> bool {
        member.node == self.node.name || (member.node.is_empty() && member.address == Some(self.node.address))
    }

    /// Whether this server has run without a vote for a long time, which may mean that it was removed. k3s does
    /// not always log a removal: an etcd that learns of it during its start may exit silently, and k3s then waits
    /// forever.
    pub(super) fn is_voteless(&self) -> bool {
        // A joining server counts, too. The timer starts only once etcd has a log, so it was added as a member.
        self.record.role() == Some(Role::Server) && self.age(self.watch.voteless_since) >= VOTELESS_TIMEOUT
    }

    /// Whether this member cannot take part: k3s reports that, or it has run without a vote for a long time.
    pub(super) fn seems_removed(&self) -> bool {
        self.k3s.removal_notice().is_some() || self.is_voteless()
    }
}

impl K3sSeen {
    pub fn votes(&self) -> bool {
        self.voter == Known::Yes(true)
    }

    pub(super) fn has_no_data(&self) -> bool {
        self.server_data.is_absent() && self.agent_data.is_absent()
    }

    /// k3s's message that the cluster has removed this member, or never admitted it. If k3s is stopped and there is no
    /// data, the message is ignored, because it is about earlier data that was moved aside.
    pub(super) fn removal_notice(&self) -> Option<Why> {
        let stopped = matches!(self.server_unit, Known::Yes(UnitSeen::Inactive | UnitSeen::Failed));
        let outdated = stopped && self.server_data.is_absent();
        let notice = self.faults.iter().find(|fault| REMOVAL_FAULTS.contains(&fault.rule()));
        if outdated { None } else { notice.map(K3sFault::why) }
    }

    pub(super) fn has_fault(&self, rule: Rule) -> bool {
        self.faults.iter().any(|fault| fault.rule() == rule)
    }

    pub(super) fn reasons(&self) -> impl Iterator<Item = Why> {
        self.faults.iter().map(K3sFault::why)
    }

    /// Whether the local etcd member votes, and the API is ready.
    pub fn serves(&self) -> bool {
        self.service(Role::Server).serves()
    }

    fn service(&self, role: Role) -> ServiceSigns {
        ServiceSigns {
            role,
            voter: self.voter.yes().copied(),
            api: self.api.yes().copied(),
            ready: self.ready.yes().copied(),
        }
    }

    /// The request to free this machine's node name, if k3s was refused because the name is taken.
    pub(super) fn ask_for_name(&self) -> Option<Ask> {
        self.has_fault(Rule::NameHeld).then_some(Ask::Name)
    }
}

fn has_new_password(seen: &Observed, claim: &Claim) -> bool {
    claim.token.password.is_some() && claim.token.password == seen.condition.newest_password
}

/// Whether a ledger belongs to a server, or to a machine that is becoming one.
pub fn is_server(record: &Record) -> bool {
    record.role() == Some(Role::Server)
        || matches!(record.data, Data::Provisional { .. } | Data::Recovering { .. })
}

/// Whether a peer is a server, or a first server that has not taken its role yet.
pub(super) fn is_to_be_a_server(claim: &Claim, certificate: &Certificate) -> bool {
    claim.role == Role::Server
        || (claim.role == Role::Undecided
            && !claim.is_departing()
            && certificate.first_servers.contains(&claim.owner))
}

/// Whether a claim shows that the machine has started k3s to join.
pub(super) fn has_begun_joining(claim: &Claim) -> bool {
    claim.role != Role::Undecided && (claim.voter.is_some() || claim.ready.is_some())
}

/// Whether a claim shows data in use. Doubtful cases count as in use.
pub(super) fn has_data_in_use(claim: &Claim) -> bool {
    let by_phase = match claim.phase {
        Phase::Serving | Phase::Degraded => true,
        // A booting or parked member reports only its role.
        Phase::Preparing | Phase::Parked | Phase::Unknown => claim.role != Role::Undecided,
        Phase::Seeking | Phase::Electing | Phase::Founding | Phase::Joining => false,
    };
    by_phase || claim.voter == Some(true) || claim.ready == Some(true)
}
