//! Decides which machines take part in the [election] for the floating address, and how fit each is to hold it.
//! Servers take part, and so do balancers: machines that run no k3s and only forward connections. It also decides
//! which duties the init system takes over when Muster stops (fallbacks), and when a balancer stops the HAProxy and
//! Keepalived that Muster runs for it.

pub mod election;
mod facts;
mod step;
pub mod traffic;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use election::{Conditions, Fitness, MacAddress};
pub use facts::{Address, AddressSeen, TrafficSeen};
use muster_core::config::{Engine, Settings};
use muster_core::decide::UnitSeen;
use muster_core::decide::heal::DrillTarget;
use muster_core::decide::precedence::is_outranked;
use muster_core::feature::{Checkpoint, Condition, Feature, Hold, Situation, View, WAITING_TICK, Work};
use muster_core::gossip::{Claim, Role, TrafficClaim};
use muster_core::ledger::Data;
use muster_core::types::{Known, Phase, Rule, Why};
pub use step::{AddressStep, Duty, Program};

/// After this time without a health check from it, an external load balancer counts as removed.
const BALANCER_GONE_AFTER: Duration = Duration::from_secs(3_600);

const JOIN_ELECTION: AddressStep = AddressStep::Hold { may: true };
const LEAVE_ELECTION: AddressStep = AddressStep::Hold { may: false };

impl Feature for Address {
    const NAME: &str = "address";
    type Step = AddressStep;
    type Claim = TrafficClaim;

    fn plan(seen: View<'_, Self>, settings: &Settings, _: Situation<'_>) -> Work<AddressStep> {
        let election_step = choose_election_step(seen, settings);
        let mut steps = Vec::new();

        // Leave the election first, or its task would restart the programs that are stopped next.
        if election_step == Some(LEAVE_ELECTION) {
            steps.push(LEAVE_ELECTION);
        }
        for program in &seen.own.managed_programs {
            if !needs_program(seen, settings, *program) {
                steps.push(AddressStep::GiveBack(*program));
            }
        }
        // Join only now, because an unwanted program would still have the API's port or the address.
        if election_step == Some(JOIN_ELECTION) {
            steps.push(JOIN_ELECTION);
        }

        steps.extend(Duty::ALL.into_iter().filter_map(|duty| choose_fallback_step(seen, settings, duty)));
        Work::of(steps)
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.address_holder = self.floating.and_then(|address| address.holder);
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<TrafficClaim> {
        Some(traffic::claim_traffic(seen))
    }

    /// Delays the stop of a leaving agent until its external load balancer has dropped it.
    fn hold(seen: View<'_, Self>, checkpoint: Checkpoint) -> Option<Hold<AddressStep>> {
        if checkpoint != Checkpoint::StopAgent || !traffic::waits_for_balancer(seen) {
            return None;
        }

        let leave = seen.requests.leave.as_ref()?;
        let detail = format!("this agent leaves: {}", leave.reason);
        let why = Why::new(Rule::Leaving, detail, "its load balancer gets a few seconds to drop it");
        Some(Hold::new(Phase::Degraded, why, None, WAITING_TICK))
    }
}

fn choose_election_step(seen: View<'_, Address>, settings: &Settings) -> Option<AddressStep> {
    let address = seen.own.floating?;
    match (address.takes_part, should_take_part(seen, address, settings)) {
        (false, true) => Some(JOIN_ELECTION),
        (true, false) => Some(LEAVE_ELECTION),
        _ => None,
    }
}

fn choose_fallback_step(seen: View<'_, Address>, settings: &Settings, duty: Duty) -> Option<AddressStep> {
    if needs_fallback(seen, settings, duty) {
        return seen.own.pending_duties.contains(&duty).then_some(AddressStep::ArrangeFallback(duty));
    }

    // Removal has a stricter test, because `needs_fallback` is also false for a while during a restore (a server is
    // then no member), and just after a start (no health check has arrived yet).
    let is_obsolete = match duty {
        Duty::KeepAddress => settings.floating_address.is_none() || seen.record.role() == Some(Role::Agent),
        Duty::AnswerChecks => seen.own.unchecked_for >= BALANCER_GONE_AFTER,
    };
    (is_obsolete && seen.own.installed_duties.contains(&duty)).then_some(AddressStep::RemoveFallback(duty))
}

fn needs_fallback(seen: View<'_, Address>, settings: &Settings, duty: Duty) -> bool {
    match duty {
        // On a balancer, the address is of no use without Muster.
        Duty::KeepAddress => seen.record.is_member_server() && settings.floating_address.is_some(),
        Duty::AnswerChecks => seen.own.traffic.is_balanced,
    }
}

/// Unlike the election, a program does not wait until the balancer knows its cluster, because clients may use it.
fn needs_program(seen: View<'_, Address>, settings: &Settings, program: Program) -> bool {
    let is_chosen = match program {
        Program::Keepalived => settings.balancer_engine == Engine::HaproxyKeepalived,
        Program::Haproxy => settings.balancer_engine != Engine::Muster,
    };
    is_chosen && is_balancer(seen, settings) && !has_resigned(seen)
}

/// Whether a balancer must stop carrying traffic: it leaves, is being terminated, or its cluster was superseded.
fn has_resigned(seen: View<'_, Address>) -> bool {
    seen.requests.leave.is_some()
        || seen.discovery.termination_notice.is_some()
        || is_outranked(seen.record, seen.peers)
}

fn is_balancer(seen: View<'_, Address>, settings: &Settings) -> bool {
    settings.is_balancer && seen.record.data == Data::None
}

fn should_take_part(seen: View<'_, Address>, address: AddressSeen, settings: &Settings) -> bool {
    if is_balancer(seen, settings) {
        return !has_resigned(seen) && seen.record.certificate.is_some();
    }
    if is_outranked(seen.record, seen.peers) {
        return false;
    }
    if seen.record.is_member_server() {
        return true;
    }

    // A server is no member during a restore or a recovery, but its pods keep serving, so it stays in the election.
    let may_serve_ingress =
        seen.own.traffic.is_web_open != Some(false) && seen.record.role() != Some(Role::Agent);
    address.takes_part && may_serve_ingress && seen.requests.leave.is_none()
}

/// The facts that the election needs. The election's own task fills in whether the interface has a carrier.
pub fn judge_conditions(seen: View<'_, Address>, settings: &Settings) -> Conditions {
    let holder = seen.own.floating.and_then(|address| address.holder);

    Conditions {
        fitness: Some(judge_fitness(seen, settings)),
        lacks_carrier: false,
        has_peers: list_other_voters(seen).next().is_some() || seen.heard().any(may_hold),
        has_silent_server: list_silent_voters(seen).next().is_some(),
        holder_may_be_member: holder.is_some_and(|mac| may_be_member(seen, mac)),
    }
}

/// Whether `mac` may belong to a cluster member. While a server's MAC address is unknown, any address may be that
/// server's. It is unknown for one that has been unreachable since Muster started, and for one that left the election.
fn may_be_member(seen: View<'_, Address>, mac: MacAddress) -> bool {
    if seen.heard().any(|claim| claim.traffic.mac == Some(mac)) {
        return true;
    }
    let has_known_mac =
        |node: IpAddr| seen.heard().any(|claim| claim.address == node && claim.traffic.mac.is_some());
    list_other_voters(seen).any(|node| !has_known_mac(node))
}

fn list_silent_voters(seen: View<'_, Address>) -> impl Iterator<Item = IpAddr> {
    list_other_voters(seen).filter(move |node| !seen.live().any(|claim| claim.address == *node))
}

/// Maps each node address to the gossip address at which that machine gets this one's election messages.
pub fn list_peers(seen: View<'_, Address>, settings: &Settings) -> BTreeMap<IpAddr, SocketAddr> {
    let voters = list_other_voters(seen).map(|node| (node, SocketAddr::new(node, settings.gossip_port)));
    let live = seen.peers.peers.values().filter(|peer| peer.live && may_hold(&peer.claim));

    voters.chain(live.map(|peer| (peer.claim.address, peer.gossip_address))).collect()
}

fn list_other_voters(seen: View<'_, Address>) -> impl Iterator<Item = IpAddr> {
    let own_address = seen.node.address;
    seen.record.voters.values().copied().filter(move |node| *node != own_address)
}

/// Whether a peer may hold the address: a server, a balancer, or any machine that still takes part in the election.
fn may_hold(claim: &Claim) -> bool {
    claim.role == Role::Server || claim.balances || claim.traffic.mac.is_some()
}

/// How fit this machine is to hold the address. On a balancer, the task fills in whether it reaches an API.
fn judge_fitness(seen: View<'_, Address>, settings: &Settings) -> Fitness {
    let unfit = Fitness { is_web_open: Some(false), ..Fitness::default() };
    if is_balancer(seen, settings) {
        return Fitness { is_staying: true, ..unfit };
    }
    // A drill that simulates this holder's failure moves the address away.
    if seen.requests.drill.is_some_and(|hold| hold.off == DrillTarget::Address) {
        return unfit;
    }

    let unit = &seen.k3s.server_unit;
    Fitness {
        is_working_balancer: false,
        is_web_open: seen.own.traffic.is_web_open,
        is_staying: traffic::is_staying_in_service(seen),
        runs_k3s: matches!(unit, Known::Yes(UnitSeen::Active | UnitSeen::Starting) | Known::Unknown(_)),
        has_api: seen.core.serves(),
    }
}

/// Whether no other machine could take the address if this one's Muster failed.
pub fn is_alone(seen: View<'_, Address>) -> bool {
    !seen.live().any(may_hold)
}

#[cfg(test)]
mod tests;
