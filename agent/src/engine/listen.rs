//! The TCP listener on the gossip port, which serves the other machines.
//!
//! ```text
//! GET /ready       whether the API here takes requests  balance::Ready
//! GET /ready/80    whether a web port takes traffic     balance::Ready
//! GET /arrived     whether this machine has arrived     group
//! GET /status      this machine's status, sealed        report::status_endpoint
//! GET /address     the servers, for a balancer          address::server_list
//! GET /token       the token that followed another one  handover
//! GET /revisions   the cluster's settings               revisions::exchange
//! GET /programs/X  a new Muster                         self_upgrade
//! GET /k3s/X       k3s, or its image archive            k3s::release::share
//! GET /backups/ID  a backup                             backup::exchange
//! ```

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use muster_config::HELD_BY_K3S;
use muster_core::config::Settings;
use muster_k3s::backup::BackupDir;
use muster_k3s::backup::exchange::{self, AT_MOST};
use muster_k3s::release::share::Share;
use muster_sys::edge::http::serve::{Handler, HttpServer, now};

use super::address::server_list::ServerListEndpoint;
use super::group::ArrivalProbe;
use super::report::status_endpoint::StatusEndpoint;
use super::token::handover::Handover;
use crate::balance::Ready;
use crate::revisions::exchange::Exchange;

/// Starts the listener. Must be called within a runtime.
#[expect(clippy::too_many_arguments, reason = "one for each owner of a path")]
pub(super) fn begin(
    settings: &Settings,
    own: IpAddr,
    ready: &Arc<Ready>,
    arrival: ArrivalProbe,
    servers: &Arc<ServerListEndpoint>,
    tokens: &Arc<Handover>,
    share: Arc<Share>,
    status: Arc<StatusEndpoint>,
) -> HttpServer {
    let port = settings.gossip_port;
    // Version 0.1.0 used the gossip port only for UDP, so it accepted any number.
    if HELD_BY_K3S.contains(&port) {
        return HttpServer::failed(format!("gossip-port is {port}, and k3s needs TCP port {port} itself"));
    }
    let (ready, servers, tokens) = (Arc::clone(ready), Arc::clone(servers), Arc::clone(tokens));
    let backups = exchange::answers(BackupDir::new(&settings.state_dir), settings.backup_key());
    let (state_dir, revisions) = (settings.state_dir.clone(), Exchange::new(settings));
    let answers: Handler = Arc::new(move |request| {
        let other = servers.answer(request).or_else(|| ready.answer(request)).map(now);
        let other = other.or_else(|| ready.answer_for_web(request, own));
        let other = other.or_else(|| arrival.answer(request).map(now));
        let other = other.or_else(|| tokens.answer(request).or_else(|| revisions.answer(request)).map(now));
        let other = other.or_else(|| super::upgrade::self_upgrade::answer(&state_dir, request).map(now));
        let other = other.or_else(|| status.answer(request).map(now));
        let other = other.or_else(|| share.answer(request).map(now));
        other.unwrap_or_else(|| backups(request))
    });
    HttpServer::start(SocketAddr::new(any_address(own), port), answers, AT_MOST)
}

pub(super) fn any_address(own: IpAddr) -> IpAddr {
    if own.is_ipv4() { [0, 0, 0, 0].into() } else { [0_u16; 8].into() }
}
