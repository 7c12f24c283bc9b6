//! Chooses a new node's role. The cluster has a fixed number of places for servers, and the birth certificate
//! reserves them for its `first_servers`. Also decides the order in which servers join etcd, and finds a reimaged
//! machine whose node name an old Node still holds.

use std::cmp::Reverse;
use std::time::Duration;

use super::give_up;
use crate::config::Settings;
use crate::decide::heal::quorum::{has_member, has_vote};
use crate::decide::observed::Observed;
use crate::decide::view::is_to_be_a_server;
use crate::decide::{count_wanted_servers, database};
use crate::founding::Certificate;
use crate::gossip::{Ask, Claim, Role, WantedRole};
use crate::types::zones::Zones;
use crate::types::{Known, MemberSeen, NodeId, Phase, Rule, Why};

/// How long the live peers must be unchanged before the place of a silent first server is given away.
const RESERVATION_PERIOD: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::decide) enum Choice {
    /// Take this role; the reason is kept for the status.
    Take(Role, Why),
    /// etcd's member list must be fetched first.
    FetchMembers,
    /// Wait, because another machine of this name is still a member, or a place is still reserved.
    Wait(Why),
}

/// A newcomer's rank as a candidate for a server's place. The fields are compared in this order, and the greater wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CandidateRank {
    wants_to_be_server: bool,
    has_fit_hardware: bool,
    /// The zone with the fewest servers is best.
    servers_in_zone: Reverse<usize>,
    hardware_class: u8,
    /// The lowest ID breaks a tie.
    id: Reverse<NodeId>,
}

/// Chooses the role of a node that holds no data yet.
pub(in crate::decide) fn choose(seen: &Observed, settings: &Settings, certificate: &Certificate) -> Choice {
    if settings.role == WantedRole::Agent {
        let why = Why::new(Rule::RoleAgent, "role = \"agent\" in the configuration", "joins as an agent");
        return Choice::Take(Role::Agent, why);
    }
    if let Some(why) = give_up::find_server_obstacle(seen) {
        let detail = format!("no server may run here: {}", why.detail);
        return Choice::Take(Role::Agent, Why::new(Rule::HostUnfitForServer, detail, "joins as an agent"));
    }
    choose_by_vacancy(seen, settings, certificate)
}

/// Chooses the role of a node that may run a server, by whether a place is free for it.
fn choose_by_vacancy(seen: &Observed, settings: &Settings, certificate: &Certificate) -> Choice {
    let me = &seen.node.id;
    let is_first_server = certificate.first_servers.contains(me) && certificate.founder != *me;
    // If this machine has ever moved k3s's data aside, its old etcd member may still exist, and k3s refuses a second
    // member of that name. Only then must a first server check the member list.
    let may_have_old_member = seen.record.discarded != 0;
    if is_first_server && !may_have_old_member {
        return take_reserved_place();
    }

    let wanted = count_wanted_servers(seen, settings);
    // If gossip already shows enough servers, no place is free, and no member list is needed.
    let servers = || seen.live().filter(|claim| is_to_be_a_server(claim, certificate));
    if !is_first_server && servers().count() >= wanted {
        return Choice::Take(Role::Agent, explain_no_vacancy(wanted, servers().count()));
    }

    let Known::Yes(members) = &seen.members else { return Choice::FetchMembers };
    if let Some(why) = explain_held_name(seen, members) {
        return Choice::Wait(why);
    }
    // A live server, or first server, that is not in the member list yet keeps its place.
    let joining_count = servers().filter(|claim| !has_member(members, &claim.name)).count();
    let taken = members.len() + joining_count;
    // Even a first server becomes an agent if it was removed and its place was filled. As a server it would be
    // demoted again, in an endless loop.
    if taken >= wanted {
        return Choice::Take(Role::Agent, explain_no_vacancy(wanted, taken));
    }
    if is_first_server {
        return take_reserved_place();
    }
    yield_to_silent_server(seen, settings, certificate, taken)
        .unwrap_or_else(|| compete(seen, settings, certificate, taken))
}

fn take_reserved_place() -> Choice {
    let detail = "named among the first servers on the certificate";
    Choice::Take(Role::Server, Why::new(Rule::FirstServer, detail, "joins as a server"))
}

/// What this node does instead of competing, if the free place is kept for a silent server.
fn yield_to_silent_server(
    seen: &Observed,
    settings: &Settings,
    certificate: &Certificate,
    taken: usize,
) -> Option<Choice> {
    // With an external database, a silent server keeps its place, because it may only be rebooting.
    if let Some(why) = database::find_reserved_place(seen, settings, certificate, taken) {
        return Some(Choice::Take(Role::Agent, why));
    }

    // A silent first server that has not joined yet keeps its place for a while. It may only be slow, and would then
    // join as one server too many.
    let is_silent_and_no_voter = |id: &NodeId| {
        seen.peers.peers.get(id).is_none_or(|peer| !peer.live && peer.claim.voter != Some(true))
    };
    let has_silent_first_server =
        certificate.first_servers.iter().any(|id| *id != seen.node.id && is_silent_and_no_voter(id));
    if has_silent_first_server && seen.age(seen.watch.peers_stable_since) < RESERVATION_PERIOD {
        let wanted = count_wanted_servers(seen, settings);
        let detail = format!("one of the first servers is unreachable; {taken} of {wanted} servers");
        let next =
            format!("its place becomes free if nothing changes for {} s", RESERVATION_PERIOD.as_secs());
        return Some(Choice::Wait(Why::new(Rule::PlaceKept, detail, next)));
    }
    None
}

/// Vacancies go to the best-ranked newcomers. All machines see the same ranks, and etcd's own list decides if
/// their views differ.
fn compete(seen: &Observed, settings: &Settings, certificate: &Certificate, taken: usize) -> Choice {
    let wanted = count_wanted_servers(seen, settings);
    let servers = seen.live().filter(|claim| is_to_be_a_server(claim, certificate));
    let zones = Zones::of(servers.map(|claim| claim.zone.as_str()));
    let rank = |zone: &str, fitness: u8, wants: WantedRole, id: &NodeId| {
        let (has_fit_hardware, servers_in_zone, hardware_class) = zones.rank(zone, fitness);
        CandidateRank {
            wants_to_be_server: wants == WantedRole::Server,
            has_fit_hardware,
            servers_in_zone,
            hardware_class,
            id: Reverse(id.clone()),
        }
    };
    let own_rank = rank(seen.zone(settings), seen.node.fitness, settings.role, &seen.node.id);
    // `eligible` says that a machine may become a server. A machine that is no founder claims that only once it knows
    // the certificate, so until then it counts as a candidate unless it wants to be an agent.
    let is_candidate = |claim: &Claim| {
        let awaits_certificate = claim.certificate.is_none() && !settings.gives_vote(claim.address);
        claim.eligible || (awaits_certificate && claim.wants != WantedRole::Agent)
    };
    let better_candidates = seen
        .live()
        .filter(|claim| claim.role == Role::Undecided && is_candidate(claim))
        .filter(|claim| !certificate.first_servers.contains(&claim.owner))
        .filter(|claim| rank(&claim.zone, claim.fitness.class, claim.wants, &claim.owner) > own_rank)
        .count();
    if taken + better_candidates >= wanted {
        return Choice::Take(Role::Agent, explain_no_vacancy(wanted, taken + better_candidates));
    }
    if !seen.peers.is_polling {
        let detail = format!("{taken} of {wanted} servers");
        return Choice::Take(Role::Server, Why::new(Rule::ServerVacancy, detail, "joins as a server"));
    }

    // This machine polls the members instead of gossiping, so the other candidates could not see it take the
    // place. It waits if the members have invited it to gossip, and otherwise leaves the place to the others.
    if seen.peers.is_invited {
        let detail = format!("{taken} of {wanted} servers, and this machine may take the free place");
        let next = "it becomes a server if it is the best candidate";
        return Choice::Wait(Why::new(Rule::MembersCall, detail, next));
    }
    let detail = format!("{taken} of {wanted} servers, and other machines can take the free place");
    Choice::Take(Role::Agent, Why::new(Rule::ServersFull, detail, "this node joins as an agent"))
}

/// Why this node may not join yet, if a member of its name is still in the list.
pub(in crate::decide) fn explain_held_name(seen: &Observed, members: &[MemberSeen]) -> Option<Why> {
    let member = members.iter().find(|member| member.node == seen.node.name)?;
    let place = member.address.map_or_else(|| "an unknown address".to_owned(), |address| address.to_string());
    let detail = format!("a member named {} at {place} is still in the cluster", member.node);
    let next = format!(
        "if it had this machine's address, a server removes it by itself. If it had hostPath volumes, read \
         docs/volumes.md#hostpath-volumes before you delete its Node. If it had another address, and only if that \
         machine is gone for good, run on a server: kubectl delete node {}",
        member.node
    );
    Some(Why::new(Rule::NameHeld, detail, next))
}

fn explain_no_vacancy(wanted: usize, taken: usize) -> Why {
    let detail = format!("{taken} of {wanted} servers are there or on their way");
    Why::new(Rule::ServersFull, detail, "this node joins as an agent")
}

/// The server that must join before this one, because etcd takes one learner at a time. Progress is also read from
/// the member list, which shows it seconds before that server's claim does.
///
/// Once that server is a healthy learner, the next in the queue may start: its k3s needs seconds before it asks to
/// be added, and then retries until etcd accepts. All later servers still wait for the next, so two never race.
pub(in crate::decide) fn find_server_ahead<'a>(
    seen: &'a Observed,
    certificate: &Certificate,
) -> Option<&'a Claim> {
    // The first servers join in the certificate's order, and all others after them, by ID.
    let queue_position = |id: &NodeId| {
        let position = certificate.first_servers.iter().position(|server| server == id);
        (position.unwrap_or(usize::MAX), id.clone())
    };
    let own_position = queue_position(&seen.node.id);
    let members = seen.members.yes().map_or(&[][..], Vec::as_slice);
    // Match by address, because a new member has no name at first.
    let is_learner =
        |claim: &Claim| members.iter().any(|member| member.learner && member.address == Some(claim.address));
    let is_admitted =
        |claim: &Claim| has_vote(members, &claim.name) || (is_learner(claim) && claim.is_join_healthy());
    seen.live()
        .filter(|claim| is_to_be_a_server(claim, certificate) && claim.voter != Some(true))
        .filter(|claim| queue_position(&claim.owner) < own_position && !is_admitted(claim))
        // Do not wait for a parked machine, which needs an operator.
        .filter(|claim| claim.phase != Phase::Parked)
        .min_by_key(|claim| queue_position(&claim.owner))
}

/// Whether this server deletes old Nodes whose names newcomers need: it holds the healing Lease, or no holder is
/// known and it has the lowest node ID of the serving servers.
fn frees_names(seen: &Observed) -> bool {
    if seen.heal.lease.yes().is_some() {
        return seen.heal.holds_healer_lease(seen.now);
    }
    !seen.live().any(|claim| claim.serves() && claim.owner < seen.node.id)
}

/// On the server that frees names: a reimaged machine that asks for its old node name, and whether gossip proves
/// that its old identity is dead.
pub(in crate::decide) fn find_reimaged_machine(seen: &Observed) -> Option<(&Claim, bool)> {
    if !frees_names(seen) {
        return None;
    }
    let is_name_in_use = |newcomer: &Claim| {
        newcomer.name == seen.node.name
            || seen.live().any(|other| other.owner != newcomer.owner && other.name == newcomer.name)
    };
    let newcomer = seen.live().find(|claim| claim.asks() == Some(Ask::Name) && !is_name_in_use(claim))?;

    // A dead identity with the same name and address proves that the old machine is gone, not just unreachable. If
    // no such identity is known, the step's guard checks the address in Kubernetes.
    let has_dead_predecessor = seen.claims().any(|(old, is_live)| {
        !is_live
            && old.owner != newcomer.owner
            && old.name == newcomer.name
            && old.address == newcomer.address
    });
    // An agent asks for the name while its k3s runs, so the Node of that name may already be its new Node. Gossip
    // is no proof then: the guard must see that the Node's kubelet is silent, or it could delete the new Node.
    let is_proven_dead = has_dead_predecessor && matches!(newcomer.role, Role::Undecided | Role::Server);
    Some((newcomer, is_proven_dead))
}

#[cfg(test)]
mod tests;
