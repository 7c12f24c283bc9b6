//! Decides whether a machine takes part in gossip, or only polls the machines that do. Servers, founders and a few
//! spares gossip. "Listed" founders are those whose addresses the settings name.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Duration;

use super::observed::Observed;
use crate::config::Settings;
use crate::gossip::{Claim, MAX_GOSSIPING_SPARES, Role, WantedRole};
use crate::ledger::{Data, Record};
use crate::types::NodeId;
use crate::types::zones::Zones;

/// How long after its start a machine only polls, because the listed founders may still be booting.
const FOUNDER_BOOT_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether this machine gossips before it has seen any peer. Servers must not poll first: if they start together,
/// each would take the others for polling machines, and would not update their claims for minutes.
pub fn gossips_at_start(settings: &Settings, own_address: IpAddr, record: &Record) -> bool {
    let may_be_founder = settings.may_found(own_address) && record.role() != Some(Role::Agent);
    let has_cluster_token = settings.token.cluster().is_some();
    may_be_founder || (has_cluster_token && always_gossips(record))
}

fn always_gossips(record: &Record) -> bool {
    let has_server_data = record.role() != Some(Role::Agent) && record.data != Data::None;
    has_server_data || record.restores_alone()
}

pub fn should_gossip(seen: &Observed, settings: &Settings) -> bool {
    // A worker token does not allow gossip.
    if settings.token.cluster().is_none() {
        return false;
    }
    if always_gossips(&seen.record) {
        return true;
    }
    // The machines vote on a cluster that is restored from a backup, even those with `founding = "never"`.
    let is_restore_pending = seen.record.certificate.is_none() && seen.record.restores.is_some();
    if is_restore_pending && settings.role != WantedRole::Agent && settings.gives_vote(seen.node.address) {
        return true;
    }

    if should_poll_founders(seen, settings) {
        return false;
    }

    let gossips_now = !seen.peers.is_polling;
    let has_no_role = seen.record.data == Data::None;
    // If polls go unanswered, gossip until a server is found.
    let has_found_server = gossips_now && hears_server(seen);
    if seen.peers.are_polls_unanswered && !has_found_server {
        return true;
    }
    if settings.role == WantedRole::Agent {
        // A worker never starts to gossip here.
        return gossips_now && should_worker_keep_gossiping(seen, settings);
    }
    if !gossips_now {
        // Start to gossip if the members ask for it, or as a possible founder, which every machine must see.
        let is_possible_founder = seen.record.certificate.is_none() && settings.may_found(seen.node.address);
        return seen.peers.is_invited || (has_no_role && is_possible_founder);
    }
    // Keep gossiping until this machine has a role and has found a server. After that, only the best spares continue.
    has_no_role || !hears_server(seen) || is_among_best_spares(seen, settings)
}

/// In a large group, the waiting machines poll the few listed founders instead of all gossiping with each other.
fn should_poll_founders(seen: &Observed, settings: &Settings) -> bool {
    let is_waiting = seen.record.data == Data::None && seen.record.certificate.is_none();
    if !is_waiting || settings.may_found(seen.node.address) || settings.listed_founders.is_empty() {
        return false;
    }
    let may_founders_still_boot = seen.age(seen.watch.muster_started_at) < FOUNDER_BOOT_TIMEOUT;
    let gossips_now = !seen.peers.is_polling;
    let hears_founder = || seen.live().any(|claim| settings.gives_vote(claim.address));
    may_founders_still_boot || (gossips_now && hears_founder())
}

/// A worker stops once it has found a server. A worker that is a load balancer continues until the cluster has all
/// its servers, because new servers are slow to notice a polling machine.
fn should_worker_keep_gossiping(seen: &Observed, settings: &Settings) -> bool {
    let servers = || seen.live().filter(|claim| claim.role == Role::Server).count();
    let awaits_servers = settings.is_balancer && servers() < settings.servers;
    !hears_server(seen) || awaits_servers
}

fn hears_server(seen: &Observed) -> bool {
    seen.live().any(|claim| claim.role == Role::Server)
}

struct Spare<'a> {
    id: &'a NodeId,
    zone: &'a str,
    fitness: u8,
}

/// Whether this machine is one of the best spares. They are picked one at a time, by hardware class and by how few
/// earlier picks their zone has. The lower ID breaks a tie.
fn is_among_best_spares(seen: &Observed, settings: &Settings) -> bool {
    let only_polls = |claim: &Claim| seen.peers.peers.get(&claim.owner).is_some_and(|peer| peer.is_polling);
    let mut spares: Vec<Spare<'_>> = seen
        .live()
        .filter(|claim| claim.role == Role::Agent && claim.may_become_server() && !only_polls(claim))
        .map(|claim| Spare { id: &claim.owner, zone: claim.zone.as_str(), fitness: claim.fitness.class })
        .collect();
    spares.push(Spare { id: &seen.node.id, zone: seen.zone(settings), fitness: seen.node.fitness });

    let mut picked_zones = Zones::default();
    for _ in 0..MAX_GOSSIPING_SPARES {
        let best_index = (0..spares.len()).max_by_key(|&index| {
            let Spare { id, zone, fitness } = spares[index];
            (picked_zones.rank(zone, fitness), Reverse(id))
        });
        let Some(best_index) = best_index else { return false };
        let best = spares.swap_remove(best_index);
        if *best.id == seen.node.id {
            return true;
        }
        picked_zones.add(best.zone);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::super::tests::{alone, claim, hears, record, settings, view};
    use super::*;
    use crate::founding::testing::certificate;

    /// A worker with two servers and this many other workers, all of which rank above it.
    fn worker(others: u8) -> (Observed, Settings) {
        let settings = settings(&[]);
        let mut seen = alone(&settings);
        record(&mut seen).certificate = Some(certificate(2));
        record(&mut seen).data =
            Data::Member { cluster: certificate(2).cluster_id.clone(), role: Role::Agent };
        seen.node.fitness = 1;
        for n in 2..4 + others {
            let role = if n < 4 { Role::Server } else { Role::Agent };
            hears(&mut seen, Claim { role, ..claim(n, &settings) }, &settings);
        }
        (seen, settings)
    }

    #[test]
    fn enough_spares_gossip_and_the_rest_is_quiet() {
        let (few, settings) = worker(6);
        assert!(should_gossip(&few, &settings), "it is the seventh");
        let (mut many, _) = worker(7);
        assert!(!should_gossip(&many, &settings));
        // A fitter machine keeps gossiping, and a quiet machine takes no spare's place.
        many.node.fitness = 3;
        assert!(should_gossip(&many, &settings));
        many.node.fitness = 1;
        view(&mut many).peers.values_mut().next_back().unwrap().is_polling = true;
        assert!(should_gossip(&many, &settings));
        // A server always gossips.
        record(&mut many).data =
            Data::Member { cluster: certificate(2).cluster_id.clone(), role: Role::Server };
        assert!(should_gossip(&many, &settings));
    }

    #[test]
    fn a_server_gossips_from_its_start_even_if_it_may_not_found() {
        let (mut seen, settings) = worker(0);
        let never = Settings { founding: crate::config::FoundingMode::Never, ..settings };
        assert!(!gossips_at_start(&never, seen.node.address, &seen.record));

        record(&mut seen).data =
            Data::Member { cluster: certificate(2).cluster_id.clone(), role: Role::Server };
        assert!(gossips_at_start(&never, seen.node.address, &seen.record));
    }

    #[test]
    fn a_zone_without_a_spare_comes_before_a_fitter_machine() {
        let (mut seen, settings) = worker(7);
        for (n, peer) in view(&mut seen).peers.values_mut().enumerate() {
            peer.claim_mut().zone = ["a", "b"][n % 2].to_owned();
        }
        assert!(!should_gossip(&seen, &Settings { zone: Some("a".to_owned()), ..settings.clone() }));
        assert!(should_gossip(&seen, &Settings { zone: Some("c".to_owned()), ..settings }));
    }

    #[test]
    fn a_quiet_machine_gossips_when_members_call_or_cannot_answer() {
        let (mut seen, settings) = worker(0);
        view(&mut seen).is_polling = true;
        assert!(!should_gossip(&seen, &settings));
        view(&mut seen).is_invited = true;
        assert!(should_gossip(&seen, &settings));
        (view(&mut seen).is_invited, view(&mut seen).are_polls_unanswered) = (false, true);
        assert!(should_gossip(&seen, &settings));
        view(&mut seen).is_polling = false;
        let agent = Settings { role: WantedRole::Agent, ..settings };
        assert!(!should_gossip(&seen, &agent), "it hears a server again");
    }

    #[test]
    fn whoever_waits_for_others_to_found_asks_them_once_they_are_heard() {
        let settings = settings(&[("MUSTER_FOUNDERS", "10.0.0.2,10.0.0.3")]);
        let mut seen = alone(&settings);
        (view(&mut seen).is_polling, view(&mut seen).are_polls_unanswered) = (true, true);
        seen.watch.muster_started_at = seen.now;
        assert!(!should_gossip(&seen, &settings), "they may boot still");
        seen.now = seen.watch.muster_started_at + FOUNDER_BOOT_TIMEOUT;
        assert!(should_gossip(&seen, &settings), "nobody answered");
        view(&mut seen).is_polling = false;
        hears(&mut seen, claim(4, &settings), &settings);
        assert!(should_gossip(&seen, &settings), "that one waits, too");
        hears(&mut seen, claim(2, &settings), &settings);
        assert!(!should_gossip(&seen, &settings));
    }

    #[test]
    fn whoever_may_found_gossips_from_the_start() {
        let settings = settings(&[]);
        let (mut first, own) = (Record::new("lab"), IpAddr::from([10, 0, 0, 1]));
        assert!(gossips_at_start(&settings, own, &first));
        assert!(!gossips_at_start(&Settings { role: WantedRole::Agent, ..settings.clone() }, own, &first));
        first.data = Data::Member { cluster: certificate(2).cluster_id.clone(), role: Role::Agent };
        assert!(!gossips_at_start(&settings, own, &first));
        let mut seen = alone(&settings);
        view(&mut seen).is_polling = true;
        assert!(should_gossip(&seen, &settings), "no cluster is known");
    }
}
