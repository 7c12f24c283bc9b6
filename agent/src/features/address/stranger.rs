//! Checks whether another machine already uses the floating address (virtual IP), before the cluster takes it.

use std::net::{IpAddr, SocketAddr};

use muster_core::config::Settings;
use muster_core::types::{CaHash, server_url};
use muster_k3s::supervisor::SupervisorApi;
use muster_policies::address::election::{Answer, MacAddress};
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
    let floating = SocketAddr::new(settings.floating_address?, settings.gossip_port);
    let search = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(probe(floating, node))
    };
    // Use a new thread, because the caller may be inside a runtime, where `block_on` panics.
    std::thread::Builder::new().spawn(search).ok()?.join().ok()?
}

async fn probe(floating: SocketAddr, node: IpAddr) -> Option<Occupant> {
    let address = floating.ip();
    let mut lan = Lan::open(Interface::of(address, node).ok()?, address).ok()?;
    let (probed, answer) = tokio::join!(lan.find_mac(), check(floating, API_PORT));
    let arp_reply = probed.ok()?;

    let has_tcp_answer = answer != Answer::Missing && !leftover::is_assigned(address);
    // Without a TCP answer, only an ARP reply shows an occupant behind a firewall. A reply that may be proxy ARP
    // does not count, because such a router answers for free addresses, too.
    let has_real_arp_reply = arp_reply.as_ref().is_some_and(|reply| !reply.may_be_proxy);
    if !has_tcp_answer && !has_real_arp_reply {
        return None;
    }

    let mut occupant = Occupant { mac: arp_reply.map(|arp_reply| arp_reply.mac), ca_hash: None };
    if has_tcp_answer {
        let served = SupervisorApi::new(&Http::new()).cacerts_hash(&server_url(address)).await;
        occupant.ca_hash = served.yes().cloned();
    }
    Some(occupant)
}
