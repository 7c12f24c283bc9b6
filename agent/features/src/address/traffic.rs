//! Decides whether this machine accepts web traffic, so that traffic moves away before the machine stops. A
//! `Claim` is the state that a peer gossips.
//!
//! **A machine refuses traffic only while another server can take it.** Pods keep serving without k3s, without a
//! quorum and on the last machine, so the traffic stays in these cases.

use muster_core::decide::UnitSeen;
use muster_core::feature::View;
use muster_core::gossip::{Claim, Role, TrafficClaim};
use muster_core::types::Known;
use muster_core::types::web_traffic::{BALANCER_DRAIN_TIME, WebTraffic};

use super::facts::Address;

pub fn judge_web_traffic(seen: View<'_, Address>) -> WebTraffic {
    // Only a machine that has left refuses here. During a restore no machine has a role, but pods keep serving.
    let role = seen.record.role();
    if role.is_none() && seen.requests.leave.is_some() {
        return WebTraffic::Refused;
    }

    let can_relieve =
        |server: &Claim| server.takes_requests() && !server.is_departing() && keeps_site_up(seen, server);
    if !seen.other_servers().any(can_relieve) {
        return WebTraffic::Needed;
    }

    // Refuse while k3s is down, because without kube-proxy this machine forwards to pods that no longer exist.
    let Some(role) = role else { return WebTraffic::Refused };
    let unit = if role == Role::Server { &seen.k3s.server_unit } else { &seen.k3s.agent_unit };
    let lacks_proxy = !matches!(unit, Known::Yes(UnitSeen::Active) | Known::Unknown(_));
    if lacks_proxy || !stays(seen) { WebTraffic::Refused } else { WebTraffic::Accepted }
}

/// Whether a leaving agent still gives its load balancer the time to drop it.
pub(super) fn waits_for_balancer(seen: View<'_, Address>) -> bool {
    let is_early = seen.core.departing_for() < BALANCER_DRAIN_TIME;

    seen.own.traffic.is_balanced && is_early && !seen.core.is_short_of_time()
}

/// Whether this machine is neither about to stop nor on its way out.
pub(super) fn stays(seen: View<'_, Address>) -> bool {
    !seen.own.traffic.is_stopping && !is_going(seen)
}

pub(super) fn claim_traffic(seen: View<'_, Address>) -> TrafficClaim {
    let mac = seen.own.floating.and_then(|address| address.mac);

    TrafficClaim {
        is_web_open: seen.own.traffic.is_web_open == Some(true),
        mac,
        sends_adverts: mac.is_some(),
    }
}

/// Whether this machine leaves, has a termination notice, or is not Ready. Not Ready is the first sign of a
/// shutdown, because the kubelet stops the pods before Muster learns of it.
fn is_going(seen: View<'_, Address>) -> bool {
    let requests = seen.requests;

    requests.leave.is_some() || requests.notice.is_some() || seen.k3s.ready == Known::Yes(false)
}

/// Whether a site loses nothing when its traffic moves from this machine to that server.
fn keeps_site_up(seen: View<'_, Address>, server: &Claim) -> bool {
    server.traffic.is_web_open
        || (seen.own.traffic.is_web_open != Some(true) && !seen.own.traffic.is_balanced)
}

#[cfg(test)]
mod tests;
