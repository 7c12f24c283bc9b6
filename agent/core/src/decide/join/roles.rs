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
    /// The member list must be fetched first.
    Ask,
    /// Wait, because another machine of this name is still a member, or a place is still reserved.
    Wait(Why),
}

/// Chooses the role of a node that holds no data yet.
pub(in crate::decide) fn choose(seen: &Observed, settings: &Settings, certificate: &Certificate) -> Choice {
    let me = &seen.node.id;
    if settings.role == WantedRole::Agent {
        let why = Why::new(Rule::RoleAgent, "role = \"agent\" in the configuration", "joins as an agent");
        return Choice::Take(Role::Agent, why);
    }
    if let Some(why) = give_up::find_server_obstacle(seen) {
        let detail = format!("no server may run here: {}", why.detail);
        return Choice::Take(Role::Agent, Why::new(Rule::HostUnfitForServer, detail, "joins as an agent"));
    }
    let is_first_server = certificate.first_servers.contains(me) && certificate.founder != *me;
    let take_reserved_place = || {
        let detail = "named among the first servers on the certificate";
        Choice::Take(Role::Server, Why::new(Rule::FirstServer, detail, "joins as a server"))
    };
    // After data was moved aside, the old member may still exist under this name, and k3s refuses a second
    // one. Fetch the list first.
    if is_first_server && seen.record.discarded == 0 {
        return take_reserved_place();
    }
    let wanted = count_wanted_servers(seen, settings);
    // If gossip already shows enough servers, no place is free, and no member list is needed.
    let servers = || seen.live().filter(|claim| is_to_be_a_server(claim, certificate));
    if !is_first_server && servers().count() >= wanted {
        return Choice::Take(Role::Agent, explain_no_vacancy(wanted, servers().count()));
    }
    let Known::Yes(members) = &seen.members else { return Choice::Ask };
    if let Some(why) = explain_held_name(seen, members) {
        return Choice::Wait(why);
    }
    // A live first server that is not listed yet keeps its place.
    let coming = servers().filter(|claim| !has_member(members, &claim.name)).count();
    let taken = members.len() + coming;
    // A first server loses its place if it was removed and the place was filled. As a server it would be
    // demoted again, in an endless loop.
    if is_first_server && taken < wanted {
        return take_reserved_place();
    }
    if taken >= wanted {
        return Choice::Take(Role::Agent, explain_no_vacancy(wanted, taken));
    }
    if let Some(why) = database::find_reserved_place(seen, settings, certificate, taken) {
        return Choice::Take(Role::Agent, why);
    }
    // A first server that is silent keeps its place for a while: a slow machine must not cost the cluster its
    // odd number.
    let has_silent_first_server =
        certificate.first_servers.iter().filter(|id| *id != me).any(|id| {
            seen.peers.peers.get(id).is_none_or(|peer| !peer.live && peer.claim.voter != Some(true))
        });
    if has_silent_first_server && seen.age(seen.watch.peers_stable_since) < RESERVATION_PERIOD {
        let detail = format!("a first server is silent; {taken} of {wanted} servers");
        let next =
            format!("its place becomes free if nothing changes for {} s", RESERVATION_PERIOD.as_secs());
        return Choice::Wait(Why::new(Rule::PlaceKept, detail, next));
    }
    compete(seen, settings, certificate, taken)
}

/// Vacancies go to the best-ranked newcomers. All machines see the same ranks, and etcd's own list decides if
/// their views differ.
fn compete(seen: &Observed, settings: &Settings, certificate: &Certificate, taken: usize) -> Choice {
    let wanted = count_wanted_servers(seen, settings);
    let servers = seen.live().filter(|claim| is_to_be_a_server(claim, certificate));
    let zones = Zones::of(servers.map(|claim| claim.zone.as_str()));
    let rank = |zone: &str, fitness: u8, wants: WantedRole, id: &NodeId| {
        (wants == WantedRole::Server, zones.rank(zone, fitness), Reverse(id.clone()))
    };
    let own_rank = rank(seen.zone(settings), seen.node.fitness, settings.role, &seen.node.id);
    // A machine that is no founder sets `eligible` only once it knows the certificate, so count it in advance.
    let may_serve = |claim: &Claim| {
        let awaits_certificate = claim.certificate.is_none() && !settings.gives_vote(claim.address);
        claim.eligible || (awaits_certificate && claim.wants != WantedRole::Agent)
    };
    let better_candidates = seen
        .live()
        .filter(|claim| claim.role == Role::Undecided && may_serve(claim))
        .filter(|claim| !certificate.first_servers.contains(&claim.owner))
        .filter(|claim| rank(&claim.zone, claim.fitness.class, claim.wants, &claim.owner) > own_rank)
        .count();
    let wins_a_place = taken + better_candidates < wanted;
    if wins_a_place && seen.peers.is_polling {
        // This machine only polls, so the other candidates could not see it take the place. It waits if the
        // members have invited it to gossip, and otherwise leaves the place to the others.
        return if seen.peers.is_invited {
            let detail = format!("{taken} of {wanted} servers, and this machine may take the free place");
            let next = "it becomes a server if it is the best candidate";
            Choice::Wait(Why::new(Rule::MembersCall, detail, next))
        } else {
            let detail = format!("{taken} of {wanted} servers, and other machines can take the free place");
            Choice::Take(Role::Agent, Why::new(Rule::ServersFull, detail, "this node joins as an agent"))
        };
    }
    if wins_a_place {
        let detail = format!("{taken} of {wanted} servers");
        return Choice::Take(Role::Server, Why::new(Rule::ServerVacancy, detail, "joins as a server"));
    }
    Choice::Take(Role::Agent, explain_no_vacancy(wanted, taken + better_candidates))
}

/// Why this node may not join yet, if a member of its name is still in the list.
pub(in crate::decide) fn explain_held_name(seen: &Observed, members: &[MemberSeen]) -> Option<Why> {
    let member = members.iter().find(|member| member.node == seen.node.name)?;
    let place = member.address.map_or_else(|| "an unknown address".to_owned(), |address| address.to_string());
    let detail = format!("a member named {} at {place} is still in the cluster", member.node);
    let next = format!(
        "if it had this machine's address, a server removes it by itself. Otherwise, and only if that \
         machine is gone for good, run on a server: kubectl delete node {}",
        member.node
    );
    Some(Why::new(Rule::NameHeld, detail, next))
}

fn explain_no_vacancy(wanted: usize, taken: usize) -> Why {
    let detail = format!("{taken} of {wanted} servers are there or on their way");
    Why::new(Rule::ServersFull, detail, "this node joins as an agent")
}

/// The server that must join before this one, because etcd takes one learner at a time. The member list shows
/// its progress seconds before its own claim does.
///
/// A healthy learner holds nobody back, because k3s needs seconds before it asks to be added, and then retries
/// until etcd accepts. Only one server starts early in that way, so two never race for the next place.
pub(in crate::decide) fn find_server_ahead<'a>(
    seen: &'a Observed,
    certificate: &Certificate,
) -> Option<&'a Claim> {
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
        // Do not wait for a parked machine, which needs an operator.
        .filter(|claim| {
            queue_position(&claim.owner) < own_position && !is_admitted(claim) && claim.phase != Phase::Parked
        })
        .min_by_key(|claim| queue_position(&claim.owner))
}

/// Whether this server deletes old Nodes whose names newcomers need: it holds the healing Lease, or no holder is
/// known and it has the lowest identity.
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
    seen.live().filter(|claim| claim.asks() == Some(Ask::Name)).find_map(|newcomer| {
        // A dead identity with the same name and address proves that the old machine is gone, not just
        // unreachable. If no such identity is known, the step's guard checks the address in Kubernetes.
        let seen_dead = seen.claims().any(|(old, live)| {
            !live
                && old.owner != newcomer.owner
                && old.name == newcomer.name
                && old.address == newcomer.address
        });
        // While another live machine has the name, skip this newcomer and consider the next one.
        let is_name_in_use =
            seen.live().any(|other| other.owner != newcomer.owner && other.name == newcomer.name);
        // An agent asks while its k3s runs, so its new Node may appear before its claim changes. So gossip is
        // no proof for an agent: the guard must see a silent kubelet, or the new Node could be deleted.
        let seen_dead = seen_dead && matches!(newcomer.role, Role::Undecided | Role::Server);
        (!is_name_in_use && newcomer.name != seen.node.name).then_some((newcomer, seen_dead))
    })
}

#[cfg(test)]
mod tests;
