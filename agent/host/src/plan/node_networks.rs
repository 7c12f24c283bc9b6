//! Lists the nodes' networks, to which a firewall should limit the ports of VXLAN and etcd.
//!
//! A private address stands for its subnet, so that the rules rarely change and a new machine is admitted at once. A
//! public address stands only for itself, because its neighbours are strangers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use muster_core::config::discovery::{Cidr, is_public};
use muster_core::config::{Seed, Settings};
use muster_core::ledger::Record;
use muster_core::types::Unread;
use muster_sys::edge::net::netif::Address;

use super::HostRequirements;
use crate::LiveFacts;

/// The other machines that the settings name, or that gossip has found. Gossip can find a new machine before the
/// rules admit it, because the gossip port is open to everybody.
pub(super) fn list_peers(settings: &Settings, record: Option<&Record>) -> BTreeSet<IpAddr> {
    let mut peers = settings.listed_founders.clone();
    for seed in &settings.seeds {
        if let Seed::Address(address) = seed {
            peers.insert(address.ip());
        }
    }
    if let Some(record) = record {
        peers.extend(record.peers.values().map(|peer| peer.address.ip()));
        peers.extend(record.voters.values());
    }
    peers
}

/// The subnets and single addresses that cover the peers, and this machine's private addresses on its main interface.
pub(super) fn list(live: &LiveFacts, wanted: &HostRequirements) -> Result<BTreeSet<String>, Unread> {
    // Unreadable peers are an error only if Muster changes the firewall, because it would then delete the rules that
    // admit them. If it only prints advice, an incomplete list does no harm.
    let peers = match wanted.peers.clone().into_result() {
        Ok(peers) => peers.unwrap_or_default(),
        Err(unread) if wanted.open_firewall => return Err(unread),
        Err(_) => BTreeSet::new(),
    };
    let addresses = live.addresses.clone().into_result()?.unwrap_or_default();
    let flannel_peers = live.vxlan_peers.clone().into_result()?.unwrap_or_default();
    let interface = wanted.interface.as_ref().or(live.route4.yes()).or(live.route6.yes());

    let is_private = |ip: &IpAddr| match ip {
        IpAddr::V6(ip) => ip.is_unique_local(),
        IpAddr::V4(_) => !is_public(*ip),
    };
    let private_ips = addresses
        .iter()
        .filter(|local| Some(&local.interface) == interface)
        .map(|local| local.ip)
        .filter(is_private);
    let nodes = private_ips.chain(peers).chain(flannel_peers);
    Ok(nodes.map(|ip| rule_source_for(ip, &addresses)).collect())
}

/// The source for a rule that admits `ip`: the address itself if it is public, or else its subnet.
fn rule_source_for(ip: IpAddr, addresses: &[Address]) -> String {
    if is_public(ip) {
        return ip.to_string();
    }
    // A subnet's size is known only if this machine is in it; otherwise assume /24 or /64. Ignore a /32 of this
    // machine, as Google Cloud assigns.
    let assumed_prefix = if ip.is_ipv4() { 24 } else { 64 };
    let host_prefix = if ip.is_ipv4() { 32 } else { 128 };
    let mut subnets = addresses
        .iter()
        .filter(|local| local.prefix < host_prefix)
        .map(|local| Cidr::around(local.ip, local.prefix));
    subnets.find(|subnet| subnet.contains(ip)).unwrap_or(Cidr::around(ip, assumed_prefix)).to_string()
}
