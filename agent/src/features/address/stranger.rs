//! Checks whether another machine already uses the floating address (virtual IP), before the cluster takes it.

use std::net::{IpAddr, SocketAddr};

use muster_core::config::Settings;
use muster_core::types::{CaHash, server_url};
use muster_features::address::election::{Answer, MacAddress};
use muster_k3s::supervisor::SupervisorApi;
use muster_sys::edge::address::floating::Interface;
use muster_sys::edge::address::lan::Lan;
use muster_sys::edge::http::Http;

use super::api_proxy::API_PORT;
use super::check::check;
use super::leftover;

/// Another machine that has the floating address.
pub(crate) struct Occupant {
    pub(crate) mac: Option<MacAddress>,
    /// The hash of its cluster's CA, if k3s answers there.
    pub(crate) ca_hash: Option<CaHash>,
}

/// Probes the address, which blocks for half a second if it is free. Also returns `None` without the privilege to
/// probe.
pub(crate) fn find_occupant(settings: &Settings, node: IpAddr) -> Option<Occupant> {
    let at = SocketAddr::new(settings.floating_address?, settings.gossip_port);
    let search = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(ask(at, node))
    };
    // Use a new thread, because the caller may be inside a runtime, where `block_on` panics.
    std::thread::Builder::new().spawn(search).ok()?.join().ok()?
}

async fn ask(at: SocketAddr, node: IpAddr) -> Option<Occupant> {
    let address = at.ip();
    let mut lan = Lan::open(Interface::of(address, node).ok()?, address).ok()?;
    let (probed, answer) = tokio::join!(lan.find_mac(), check(at, API_PORT));
    let found = probed.ok()?;

    let answers = answer != Answer::Missing && !leftover::is_assigned(address);
    // Without a connection, only an ARP reply shows an occupant behind a firewall. A reply that may be proxy ARP
    // does not count, because such a router answers for free addresses, too.
    if !answers && found.as_ref().is_none_or(|found| found.may_be_proxy) {
        return None;
    }

    let mut occupant = Occupant { mac: found.map(|found| found.mac), ca_hash: None };
    if answers {
        let served = SupervisorApi::new(&Http::new()).cacerts_hash(&server_url(address)).await;
        occupant.ca_hash = served.yes().cloned();
    }
    Some(occupant)
}
