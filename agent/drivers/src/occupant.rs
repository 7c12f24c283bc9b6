//! Checks whether another machine already uses the floating address (virtual IP), before the cluster takes it.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::ensure;
use muster_core::config::Settings;
use muster_core::ledger::Record;
use muster_core::types::{CaHash, server_url};
use muster_daemon::revisions::check::Checker;
use muster_k3s::settings::load;
use muster_k3s::supervisor::SupervisorApi;
use muster_policies::address::election::{Answer, MacAddress};
use muster_sys::edge::address::floating::{Interface, describe_address_in_use};
use muster_sys::edge::address::lan::Lan;
use muster_sys::edge::http::Http;

use crate::address::api_proxy::API_PORT;
use crate::address::check::check;
use crate::address::leftover;

/// Another machine that has the floating address.
pub struct Occupant {
    pub mac: Option<MacAddress>,
    /// The hash of its cluster's CA, if k3s answers there.
    pub ca_hash: Option<CaHash>,
}

/// Refuses a new floating address that is in use, unless this cluster's API answers there, as through kube-vip.
pub fn check_address_is_free(
    checker: &Checker<'_>,
    settings: &Settings,
    record: &Record,
    mut peers: impl Iterator<Item = IpAddr>,
) -> anyhow::Result<()> {
    let Some((floating, node)) = settings.floating_address.zip(checker.address) else { return Ok(()) };
    // A root directory other than `/` has only files, and no network to probe.
    if checker.paths.root != Path::new("/") {
        return Ok(());
    }
    // A peer rejects its own address itself, in `check_floating_address`.
    if peers.any(|peer| peer == floating) {
        return Ok(());
    }
    // Probe only for a change of the address in an existing cluster.
    let Ok(before) = load(&checker.paths.root, &checker.env, checker.flags) else { return Ok(()) };
    if !record.is_member() || before.settings.floating_address == Some(floating) {
        return Ok(());
    }

    let Some(occupant) = find_occupant(settings, node) else { return Ok(()) };

    let own_ca = record.certificate.as_ref().map(|certificate| &certificate.ca_hash);
    let (problem, _advice) = describe_address_in_use(floating, occupant.mac);
    ensure!(occupant.ca_hash.as_ref() == own_ca, "{problem}. A floating address must be free");
    Ok(())
}

/// Probes the address, which blocks for half a second if it is free. Also returns `None` without the privilege to
/// probe.
pub fn find_occupant(settings: &Settings, node: IpAddr) -> Option<Occupant> {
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
