//! Decides whether this machine accepts web traffic, so that traffic moves away before the machine stops.
//!
//! **A machine refuses traffic only while another server can take it.** Pods keep serving without k3s, without a
//! quorum and on the last machine, so the traffic stays in these cases. `seen.own` holds this feature's facts.

use muster_core::decide::UnitSeen;
use muster_core::feature::View;
use muster_core::gossip::{Claim, Role, TrafficClaim};
use muster_core::types::Known;
use muster_core::types::web_traffic::{BALANCER_DRAIN_TIME, WebTraffic};

use super::facts::Address;

pub fn judge_web_traffic(seen: View<'_, Address>) -> WebTraffic {
    // A machine that has left the cluster always refuses. A missing role alone does not show that, because during
    // a restore no machine has a role, and pods keep serving.
    let role = seen.record.role();
    if role.is_none() && seen.requests.leave.is_some() {
        return WebTraffic::Refused;
    }

    let can_take_over =
        |server: &Claim| server.takes_requests() && !server.is_departing() && keeps_site_up(seen, server);
    if !seen.other_servers().any(can_take_over) {
        // No other server can take the traffic, so it must stay here.
        return WebTraffic::Needed;
    }

    // Refuse while k3s is down, because without kube-proxy this machine forwards to pods that no longer exist.
    let Some(role) = role else { return WebTraffic::Refused };
    let unit = if role == Role::Server { &seen.k3s.server_unit } else { &seen.k3s.agent_unit };
    let k3s_may_run = matches!(unit, Known::Yes(UnitSeen::Active) | Known::Unknown(_));
    if k3s_may_run && is_staying_in_service(seen) { WebTraffic::Accepted } else { WebTraffic::Refused }
}

/// Whether a leaving agent still waits for its load balancer to notice, unless its termination is imminent.
pub(super) fn waits_for_balancer(seen: View<'_, Address>) -> bool {
    let is_draining = seen.core.departing_for() < BALANCER_DRAIN_TIME;

    seen.own.traffic.is_balanced && is_draining && !seen.core.is_short_of_time()
}

pub(super) fn is_staying_in_service(seen: View<'_, Address>) -> bool {
    !seen.own.traffic.is_stopping && !is_on_way_out(seen)
}

pub(super) fn claim_traffic(seen: View<'_, Address>) -> TrafficClaim {
    let mac = seen.own.floating.and_then(|address| address.mac);

    TrafficClaim { is_web_open: seen.own.traffic.is_web_open == Some(true), mac }
}

/// Whether this machine leaves, has a termination notice, or is not Ready. Not Ready is the first sign of a
/// shutdown, because the kubelet stops the pods before Muster learns of it.
fn is_on_way_out(seen: View<'_, Address>) -> bool {
    let requests = seen.requests;

    requests.leave.is_some() || requests.notice.is_some() || seen.k3s.ready == Known::Yes(false)
}

/// Whether websites stay up if their traffic moves to `server`: its web ports are open, or none are served here.
fn keeps_site_up(seen: View<'_, Address>, server: &Claim) -> bool {
    let serves_sites_here = seen.own.traffic.is_web_open == Some(true) || seen.own.traffic.is_balanced;
    server.traffic.is_web_open || !serves_sites_here
}

#[cfg(test)]
mod tests;
