//! Promotes spares and demotes servers until the cluster has the wanted number.
//! The healer (the server with the healing Lease) does this once no server is lost.

use std::cmp::Reverse;
use std::time::Duration;

use super::healer::{Healer, still_counts_as_joining};
use super::quorum::MemberChange;
use super::remedy::{Advice, Remedy};
use super::verdict::Verdict;
use crate::config::HealingMode;
use crate::decide::heal::quorum::VACANCY_DELAY;
use crate::decide::rules::Case;
use crate::decide::{change, count_wanted_servers, features};
use crate::feature::{HealerPhase, HealerSeen};
use crate::gossip::{Claim, Peer, WantedRole};
use crate::types::{NodeId, Rule, Why};

/// How long the number of servers must have been too high before a live one is demoted.
pub const SURPLUS_DELAY: Duration = Duration::from_secs(30);

/// How much a server is worth keeping. The fields are compared in this order, and the lowest rank is demoted.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ServerRank {
    has_node: bool,
    wants_to_be_server: bool,
    has_fit_hardware: bool,
    /// The zone with the most servers loses one first.
    servers_in_zone: Reverse<usize>,
    hardware_class: u8,
    /// In a tie, the highest ID is demoted.
    id: Reverse<NodeId>,
}

/// Demotes one server when there are more voters than wanted, all of them live.
pub(super) fn handle_surplus(healer: &Healer<'_>) -> Advice {
    let voters = healer.voter_count();
    let detail = format!("etcd has {voters} voting members and should have {}", healer.wanted_servers());
    let wrong_count_for = healer.seen.age(healer.seen.heal.since.wrong_server_count);
    let mut live_voters: Vec<&Claim> = healer.live().filter(|claim| claim.votes()).collect();
    let is_healthy_enough = is_healthy_enough_to_demote(healer, &live_voters);
    if wrong_count_for < SURPLUS_DELAY || !is_healthy_enough {
        let next =
            format!("one is demoted when all are healthy and this has lasted {} s", SURPLUS_DELAY.as_secs());
        return Advice::wait(Why::new(Rule::ServersSurplus, detail, next));
    }

    sort_for_demotion(healer, &mut live_voters);
    let nodeless = |name: &str| is_known_nodeless(healer, name);
    for claim in live_voters {
        // The UID is empty if there is no Node. Skip a server whose Node is being deleted, or could not be read.
        let uid = match healer.node(&claim.name) {
            Some(node) if !node.deleting => node.uid.clone(),
            None if nodeless(&claim.name) => String::new(),
            _ => continue,
        };
        if let Err(refusal) = healer.allows(&MemberChange::RemoveLiving(&claim.name)) {
            return Advice::wait(Why::new(Rule::RemovalRefused, format!("{detail}; {refusal}"), "waits"));
        }
        let next = "it becomes an agent, and its pods keep running";
        let why = Why::new(Rule::SurplusDemoted, format!("{detail}: {}", claim.name), next);
        return Advice::act(why, Remedy::Demote { name: claim.name.clone(), uid });
    }
    Advice::wait(Why::new(Rule::ServersSurplus, detail, "none of them can be named yet"))
}

/// A demotion waits until all servers are healthy, with one exception. If somebody deletes a Node that lacks k3s's
/// etcd label, its etcd member keeps running. That server counts as unhealthy, but is the first to be demoted.
fn is_healthy_enough_to_demote(healer: &Healer<'_>, live_voters: &[&Claim]) -> bool {
    let is_live_without_node =
        |name: &str| is_known_nodeless(healer, name) && live_voters.iter().any(|claim| claim.name == name);
    healer
        .judged
        .iter()
        .all(|server| server.verdict == Verdict::Healthy || is_live_without_node(&server.name))
}

/// Puts the server that is least worth keeping first.
fn sort_for_demotion(healer: &Healer<'_>, live_voters: &mut [&Claim]) {
    let zones = healer.zones();
    live_voters.sort_by_key(|claim| {
        let (has_fit_hardware, servers_in_zone, hardware_class) =
            zones.rank(&claim.zone, claim.fitness.class);
        ServerRank {
            has_node: !is_known_nodeless(healer, &claim.name),
            wants_to_be_server: claim.wants == WantedRole::Server,
            has_fit_hardware,
            servers_in_zone,
            hardware_class,
            id: Reverse(claim.owner.clone()),
        }
    });
}

/// Whether the Nodes could be read, and none of them has this name.
fn is_known_nodeless(healer: &Healer<'_>, name: &str) -> bool {
    healer.seen.heal.nodes.yes().is_some() && healer.node(name).is_none()
}

/// Lets a feature give work to a healer that has none, such as the drain of a machine before its reboot.
fn ask_features_for_work(healer: &Healer<'_>) -> Advice {
    let unhealthy_server = healer.judged.iter().find(|server| server.verdict != Verdict::Healthy);
    let unhealthy_machines = Vec::from_iter(change::list_unhealthy(healer.seen));
    let phase = HealerPhase::Begin(HealerSeen {
        unhealthy_server: unhealthy_server.map(|server| &*server.name),
        unhealthy: &unhealthy_machines,
        drained: healer.seen.heal.drained.as_deref(),
    });
    features::advise_healer(healer.seen, phase).unwrap_or_default()
}

/// Promotes a spare if there are fewer voters than wanted. Otherwise the healer is free to work for the features.
pub(super) fn fill_vacancy(healer: &Healer<'_>) -> Advice {
    let voters = healer.voter_count();
    if voters >= healer.wanted_servers() {
        return ask_features_for_work(healer);
    }
    let detail = format!("{voters} of {} servers", healer.wanted_servers());
    // A joining server that is unreachable may be rebooting, so it keeps its place for the grace period.
    let is_still_expected = |peer: &Peer| {
        still_counts_as_joining(
            peer,
            &healer.seen.heal.since.silent,
            healer.seen.now,
            healer.settings.healing.grace,
        )
    };
    if let Some(claim) = healer.joining_servers(is_still_expected).first() {
        let next = format!("{} is on its way", claim.name);
        return Advice::wait(Why::new(Rule::ServerJoining, detail, next));
    }
    let wrong_count_for = healer.seen.age(healer.seen.heal.since.wrong_server_count);
    let spares = healer.spares();
    let Some(spare) = spares.first() else {
        let next = "no agent can become a server: muster doctor there says why. To add a machine: muster invite | ssh root@ADDRESS sh";
        return Advice::wait(Why::new(Rule::ServersMissing, detail, next));
    };
    if wrong_count_for < VACANCY_DELAY {
        return Advice::wait(Why::new(Rule::ServersMissing, detail, "a spare is promoted when this lasts"));
    }
    promote(spare, &detail)
}

/// Orders a spare to become a server. It is not drained, because nothing proves that its pods could start
/// elsewhere, and containers outlive a restart of k3s.
pub(super) fn promote(spare: &Claim, cause: &str) -> Advice {
    let detail = format!("{cause}: {} becomes a server", spare.name);
    let why = Why::new(Rule::SparePromoted, detail, "its pods keep running");
    Advice::act(why, Remedy::Promote { name: spare.name.clone(), machine: spare.owner.clone() })
}

/// Whether gossip shows a vacancy that a spare can fill. Servers and spares then poll more often, because nothing
/// notifies them of a change of the member list or of an order to a spare.
pub(in crate::decide) fn is_spare_needed(case: &Case<'_>) -> bool {
    let Case { seen, settings, certificate, .. } = *case;
    let others = || seen.live_in(certificate);
    let other_staying_voters = others().filter(|claim| claim.votes() && !claim.is_departing()).count();
    // A server looks for a spare among its peers. An agent asks only whether it is a spare itself.
    let has_spare =
        if case.is_server() { others().any(Claim::is_spare) } else { settings.role != WantedRole::Agent };
    let is_staying_server = case.is_server() && seen.heal.since.departure.began_at.is_none();
    let is_vacant =
        other_staying_voters + usize::from(is_staying_server) < count_wanted_servers(seen, settings);
    settings.healing.mode != HealingMode::Off && is_vacant && has_spare
}
