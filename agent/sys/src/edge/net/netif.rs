//! Chooses this node's address: the configured one, the one that k3s already uses here, or that of the
//! interface that reaches the peers.

pub mod routes;

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;

use anyhow::Context;
use ipnet::IpNet;
use muster_core::config::discovery::is_public;

pub use super::is_private;
use super::link::{LinkKind, kind_of};
use crate::edge::fs;
use routes::{RouteTable, default_interface};

/// An address of an interface of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    pub interface: String,
    pub ip: IpAddr,
    /// The prefix length: 32 or 128 for an address without a network.
    pub prefix: u8,
}

impl Address {
    /// Whether it is a stable source address for traffic to other nodes. Virtual IPs come and go, and so may public
    /// IPv6 addresses (which can be temporary), so neither counts.
    pub fn may_reach_nodes(&self) -> bool {
        let is_stable = !has_no_network(self) && (self.ip.is_ipv4() || is_private(self.ip));
        is_stable
            && is_usable(self.ip)
            && matches!(kind_of(&self.interface), LinkKind::Machine | LinkKind::Vpn)
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct AddressSettings<'a> {
    /// `node-ip`: none, one, or one of each family.
    pub ips: &'a [IpAddr],
    /// `interface`.
    pub interface: Option<&'a str>,
    /// The addresses that k3s already uses on this machine. A member keeps its address for as long as the
    /// machine has it.
    pub used_by_k3s: &'a [IpAddr],
    /// The addresses that `founders` lists: a machine that has one of them is that founder, whichever
    /// interface has it.
    pub founders: &'a [IpAddr],
    /// Whether this machine only joins, and was given the addresses of servers, as by an invitation.
    pub is_invited: bool,
    /// `node-ip` in a user's own configuration for k3s. It counts if the machine has the address.
    pub in_user_k3s_config: &'a [IpAddr],
    /// Whether the first pod network is an IPv6 one: a node's address must be of its family.
    pub v6_first: bool,
    /// Whether pods have networks of both families: then the node needs an address of each.
    pub is_dual_stack: bool,
    /// The floating address, which may be here for a while and belongs to no node.
    pub floating: Option<IpAddr>,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct AddressFacts<'a> {
    /// Every address, in the kernel's order.
    pub addresses: &'a [Address],
    /// Interface of the default route.
    pub route: Option<&'a str>,
    /// The local addresses by which peers are reached: the kernel's source addresses for the seeds (configured
    /// peers), this machine's own if it is a seed itself, and those in networks that discovery searches.
    pub toward_peers: &'a [IpAddr],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub ip: IpAddr,
    /// The address of the other family, where pods have both.
    pub second: Option<IpAddr>,
    pub interface: String,
    /// The reasons for it, the strongest first.
    pub because: Vec<&'static str>,
    /// The other reachable addresses, each with the reason against it.
    pub passed_over: Vec<(Address, &'static str)>,
}

impl std::fmt::Display for Choice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.ip)?;
        if let Some(second) = self.second {
            write!(f, " and {second}")?;
        }
        write!(f, " on {}: {}", self.interface, self.because.join(", "))?;
        for (at, (other, reason)) in self.passed_over.iter().enumerate() {
            let lead = if at == 0 { "; passed over " } else { ", " };
            write!(f, "{lead}{} on {} ({reason})", other.ip, other.interface)?;
        }
        Ok(())
    }
}

/// No address could be chosen. Without one, the node cannot announce or serve anything.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("node-ip {0} is not an address of this machine, which has {1}")]
    NotHere(IpAddr, String),
    #[error("interface {0:?} has no address that other machines can reach")]
    Interface(String),
    #[error(
        "pods have networks of both families, and {interface} has no {family} address that other machines can reach: give it one, \
         or k3s.cluster-cidr and k3s.service-cidr one family"
    )]
    OneFamily { interface: String, family: &'static str },
    #[error("this machine has no default route: without one it reaches no service address")]
    NoRoute,
    /// The seeds are names that do not resolve yet, and several interfaces could lead to them.
    #[error(
        "this machine has addresses on {interfaces}, and no seed ({names}) resolves yet: which of them the peers reach is not known"
    )]
    Unresolved { interfaces: String, names: String },
    /// The machine has just booted, and the interface with the node's address is not up yet.
    #[error("{0}: the interface may not be up yet")]
    Late(String),
    /// The interface of the private network may come at any time, and a node keeps its first address.
    #[error(
        "the peer {peer} has a private address, and this machine would join with the public {own}: its private interface may not be up"
    )]
    OnlyPublic { peer: IpAddr, own: IpAddr },
    #[error("the addresses of this machine cannot be read: {0}")]
    Unreadable(String),
}

/// The points that an address scores; the highest sum wins. The IP family counts most, because it must be that
/// of the pod network. Next is the route to the peers, and then an interface without any public address, because
/// etcd and the pods' packets should stay off public networks.
///
/// A wired interface beats the default route if that is only Wi-Fi or a hypervisor's NAT. A
/// private address next to a public one counts little, because it may be for the cloud's own use.
const FAMILY_POINTS: u32 = 2_000;
const PEER_ROUTE_POINTS: u32 = 800;
const PRIVATE_INTERFACE_POINTS: u32 = 400;
const CABLE_POINTS: u32 = 210;
const DEFAULT_ROUTE_POINTS: u32 = 200;
const PRIVATE_ADDRESS_POINTS: u32 = 50;
const SUBNET_POINTS: u32 = 20;

/// Chooses the node's address, and a second one if pods have both families. The choice includes its reasons.
pub fn choose(facts: AddressFacts<'_>, settings: AddressSettings<'_>) -> Result<Choice, AddressError> {
    let first = choose_first(facts, settings)?;
    let second = choose_second(first, facts, settings)?;

    let is_chosen = |other: &Address| other == first || second == Some(other);
    let others = facts.addresses.iter().filter(|other| is_usable(other.ip) && !is_chosen(other));
    Ok(Choice {
        ip: first.ip,
        second: second.map(|second| second.ip),
        interface: first.interface.clone(),
        because: list_reasons_for(first, facts, settings),
        passed_over: others.map(|other| (other.clone(), reason_against(other, facts, settings))).collect(),
    })
}

fn choose_first<'a>(
    facts: AddressFacts<'a>,
    settings: AddressSettings<'_>,
) -> Result<&'a Address, AddressError> {
    let usable = facts.addresses.iter().filter(|address| is_usable(address.ip));
    if let Some(ip) = settings.ips.first() {
        return require_address(facts.addresses, *ip);
    }
    if let Some(interface) = settings.interface {
        let best = best_of(usable.filter(|address| address.interface == interface), facts, settings);
        return best.ok_or_else(|| AddressError::Interface(interface.to_owned()));
    }
    if let Some(kept) = find_address(facts.addresses, settings.used_by_k3s.first()) {
        return Ok(kept);
    }
    if let Some(listed) = best_of(usable.filter(|own| settings.founders.contains(&own.ip)), facts, settings) {
        return Ok(listed);
    }
    if let Some(configured) = find_address(facts.addresses, settings.in_user_k3s_config.first()) {
        return Ok(configured);
    }
    choose_by_routes(facts, settings)
}

/// Chooses among the machine's own interfaces, when no setting names an address. An interface of a container or a
/// tunnel counts only if there is nothing else, or if the default route uses it.
fn choose_by_routes<'a>(
    facts: AddressFacts<'a>,
    settings: AddressSettings<'_>,
) -> Result<&'a Address, AddressError> {
    let route = facts.route.ok_or(AddressError::NoRoute)?;
    let usable = facts.addresses.iter().filter(|address| is_usable(address.ip));
    let leads_to_peers = |address: &Address| facts.toward_peers.contains(&address.ip);
    let is_routed = |address: &Address| address.interface == route || leads_to_peers(address);

    let mut eligible = candidates(facts.addresses);
    // etcd refuses a member that connects from another address than it announces. So if the servers are
    // in a VPN, this machine uses the VPN, too.
    if settings.is_invited || !settings.founders.is_empty() {
        let in_vpn = usable.clone().filter(|address| kind_of(&address.interface) == LinkKind::Vpn);
        eligible.extend(in_vpn.filter(|address| leads_to_peers(address)));
    }
    // If the default route uses a tunnel, the peers are behind it.
    if matches!(kind_of(route), LinkKind::Vpn | LinkKind::Container) {
        eligible.retain(|address| is_routed(address));
    }
    if eligible.is_empty() {
        eligible.extend(usable.filter(|address| is_routed(address)));
    }
    best_of(eligible, facts, settings).ok_or_else(|| AddressError::Interface(route.to_owned()))
}

/// The address of the other family than `first`, if one is configured or the pods need one.
fn choose_second<'a>(
    first: &Address,
    facts: AddressFacts<'a>,
    settings: AddressSettings<'_>,
) -> Result<Option<&'a Address>, AddressError> {
    if let Some(ip) = settings.ips.get(1) {
        return require_address(facts.addresses, *ip).map(Some);
    }
    if !settings.is_dual_stack {
        return Ok(None);
    }
    if settings.used_by_k3s.first() == Some(&first.ip)
        && let Some(kept) = find_address(facts.addresses, settings.used_by_k3s.get(1))
    {
        return Ok(Some(kept));
    }

    // flannel takes both addresses from one interface.
    let of_other_family = facts.addresses.iter().filter(|other| {
        other.interface == first.interface && other.ip.is_ipv4() != first.ip.is_ipv4() && is_usable(other.ip)
    });
    let Some(best) = best_of(of_other_family, facts, settings) else {
        let family = if first.ip.is_ipv4() { "IPv6" } else { "IPv4" };
        return Err(AddressError::OneFamily { interface: first.interface.clone(), family });
    };
    Ok(Some(best))
}

/// The address with the most points. A tie goes to the interface whose name sorts first, which does not depend on the
/// order of drivers. Then its first address wins: the kernel lists an interface's own before those that were added.
fn best_of<'a>(
    addresses: impl IntoIterator<Item = &'a Address>,
    facts: AddressFacts<'_>,
    settings: AddressSettings<'_>,
) -> Option<&'a Address> {
    addresses.into_iter().min_by_key(|address| {
        let (points, _reasons) = score(address, facts, settings);
        (Reverse(points), address.interface.clone())
    })
}

/// The reasons for the chosen address, the strongest first.
fn list_reasons_for(
    chosen: &Address,
    facts: AddressFacts<'_>,
    settings: AddressSettings<'_>,
) -> Vec<&'static str> {
    let (_points, mut because) = score(chosen, facts, settings);
    if !settings.ips.is_empty() {
        because.insert(0, "configured");
    } else if settings.interface.is_some() {
        because.insert(0, "the configured interface");
    } else if settings.used_by_k3s.first() == Some(&chosen.ip) {
        because.insert(0, "k3s is set up with it");
    } else if settings.founders.contains(&chosen.ip) {
        because.insert(0, "founders lists it");
    } else if settings.in_user_k3s_config.first() == Some(&chosen.ip) {
        because.insert(0, "k3s's own configuration names it");
    }
    if because.is_empty() {
        because.push("there is no other");
    }
    because
}

fn require_address(addresses: &[Address], ip: IpAddr) -> Result<&Address, AddressError> {
    find_address(addresses, Some(&ip)).ok_or_else(|| {
        let all: Vec<String> = addresses.iter().map(|address| address.ip.to_string()).collect();
        AddressError::NotHere(ip, all.join(", "))
    })
}

fn find_address<'a>(addresses: &'a [Address], ip: Option<&IpAddr>) -> Option<&'a Address> {
    addresses.iter().find(|address| Some(&address.ip) == ip)
}

/// The addresses of the machine's own interfaces that others could reach.
fn candidates(addresses: &[Address]) -> Vec<&Address> {
    let own = |address: &&Address| is_usable(address.ip) && kind_of(&address.interface) == LinkKind::Machine;
    addresses.iter().filter(own).collect()
}

/// The address's points, and the reasons in its favour that are shown to the operator.
fn score(
    address: &Address,
    facts: AddressFacts<'_>,
    settings: AddressSettings<'_>,
) -> (u32, Vec<&'static str>) {
    let is_on_private_interface =
        is_private(address.ip) && !has_public_address_on_interface(address, facts.addresses);
    let has_route = facts.route == Some(address.interface.as_str());
    let is_cable = address.interface.starts_with("en") || address.interface.starts_with("eth");
    let beats_uplink = is_cable && is_on_private_interface && !has_route && has_wifi_or_nat_uplink(facts);
    let criteria = [
        (address.ip.is_ipv6() == settings.v6_first, FAMILY_POINTS, None),
        (facts.toward_peers.contains(&address.ip), PEER_ROUTE_POINTS, Some("the way to the peers")),
        (is_private(address.ip), PRIVATE_ADDRESS_POINTS, Some("a private address")),
        (is_on_private_interface, PRIVATE_INTERFACE_POINTS, None),
        (beats_uplink, CABLE_POINTS, Some("a wired network beside the uplink")),
        (has_route, DEFAULT_ROUTE_POINTS, Some("the default route's interface")),
        (!has_no_network(address), SUBNET_POINTS, None),
    ];
    let met = || criteria.iter().filter(|(holds, ..)| *holds);
    (met().map(|(_, points, _)| points).sum(), met().filter_map(|(.., reason)| *reason).collect())
}

/// Whether the default route uses Wi-Fi, or the NAT in which VirtualBox and QEMU give every machine the same address.
fn has_wifi_or_nat_uplink(facts: AddressFacts<'_>) -> bool {
    let Some(route) = facts.route else { return false };
    let is_nat = |address: &Address| address.interface == route && address.ip == Ipv4Addr::new(10, 0, 2, 15);
    route.starts_with("wl") || facts.addresses.iter().any(is_nat)
}

/// The main reason against an address that was not chosen.
fn reason_against(address: &Address, facts: AddressFacts<'_>, settings: AddressSettings<'_>) -> &'static str {
    match kind_of(&address.interface) {
        LinkKind::Container => return "made by a container engine or hypervisor",
        LinkKind::Vpn => return "a tunnel",
        LinkKind::Loopback => return "carries nothing between machines",
        LinkKind::Machine => {}
    }
    if !settings.ips.is_empty() || settings.interface.is_some_and(|interface| interface != address.interface)
    {
        "not the configured one"
    } else if address.ip.is_ipv6() != settings.v6_first && !settings.is_dual_stack {
        "not of the family of the pod network"
    } else if has_no_network(address) {
        "an address without a network, as virtual ones are"
    } else if !facts.toward_peers.is_empty() && !facts.toward_peers.contains(&address.ip) {
        "not the way to the peers"
    } else if !is_private(address.ip) {
        "a public address"
    } else {
        "less speaks for it"
    }
}

/// Whether the interface has a public address of the same family, too.
fn has_public_address_on_interface(address: &Address, all: &[Address]) -> bool {
    let public = |other: &Address| is_usable(other.ip) && !is_private(other.ip);
    all.iter().any(|other| {
        other.interface == address.interface && other.ip.is_ipv4() == address.ip.is_ipv4() && public(other)
    })
}

/// Whether its prefix covers only the address itself, as with most virtual IPs.
pub fn has_no_network(address: &Address) -> bool {
    address.prefix == if address.ip.is_ipv4() { 32 } else { 128 }
}

fn is_usable(ip: IpAddr) -> bool {
    // The kubelet refuses such an address.
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || is_link_local)
}

fn unreadable(error: impl std::error::Error) -> AddressError {
    AddressError::Unreadable(error.to_string())
}

/// The interface of this machine's default route. IPv4 is preferred.
fn default_route() -> Result<Option<String>, AddressError> {
    for table in [RouteTable::V4, RouteTable::V6] {
        let text = fs::known_text(Path::new(table.path())).into_result().map_err(unreadable)?;
        let routes = table.parse(&text.unwrap_or_default()).map_err(unreadable)?;
        if let Some(interface) = default_interface(&routes) {
            return Ok(Some(interface.to_owned()));
        }
    }
    Ok(None)
}

/// The addresses of the peers, as far as the configuration has them.
#[derive(Debug, Clone, Default)]
pub struct PeerHints {
    /// Addresses that were given.
    pub addresses: Vec<SocketAddr>,
    /// The addresses of the peers' names.
    pub resolved: Vec<SocketAddr>,
    /// Networks that are searched for them, by their first address and prefix length.
    pub networks: Vec<(IpAddr, u8)>,
    /// The names, if they are the only way to find peers.
    pub names: Vec<String>,
}

/// Reads the machine's addresses and chooses one. It sends nothing, and only queries the kernel for the route
/// to the peers. `booting` means that the network may still be coming up.
pub fn node_address(
    settings: AddressSettings<'_>,
    peers: &PeerHints,
    booting: bool,
) -> Result<Choice, AddressError> {
    let mut addresses = addresses()?;
    addresses.retain(|address| Some(address.ip) != settings.floating);
    let route = default_route()?;
    let toward_peers = sources_for_peers(peers, &addresses, source_toward);
    let facts = AddressFacts { addresses: &addresses, route: route.as_deref(), toward_peers: &toward_peers };
    if booting && let Some(error) = find_late_address(peers, facts, settings, source_toward) {
        return Err(error);
    }
    let choice = choose(facts, settings)?;
    match find_unresolved_seeds(peers, facts, settings).or_else(|| refuse_public(peers, &choice, settings)) {
        Some(error) => Err(error),
        None => Ok(choice),
    }
}

/// Refuses a public address that nobody has asked for, if all given peers have private ones.
fn refuse_public(peers: &PeerHints, choice: &Choice, settings: AddressSettings<'_>) -> Option<AddressError> {
    let own = choice.ip;
    let was_requested = settings.interface.is_some()
        || [settings.ips, settings.used_by_k3s, settings.founders, settings.in_user_k3s_config]
            .iter()
            .any(|list| list.contains(&own));
    let is_vpn_or_container = is_in_vpn_range(own) || kind_of(&choice.interface) != LinkKind::Machine;
    if was_requested || is_private(own) || is_vpn_or_container {
        return None;
    }

    let peer = peers.addresses.first()?.ip();
    let are_private = peers.addresses.iter().chain(&peers.resolved).all(|peer| is_private(peer.ip()));
    (are_private && peer.is_ipv4() == own.is_ipv4()).then_some(AddressError::OnlyPublic { peer, own })
}

/// Whether an address is in 100.64.0.0/10, which VPNs such as Tailscale use.
fn is_in_vpn_range(ip: IpAddr) -> bool {
    is_in_network(ip, Ipv4Addr::new(100, 64, 0, 0).into(), 10)
}

/// While the machine boots: an error if an address is probably still to come, such as the one that k3s is set up
/// with, or a private or VPN address like those of the peers.
fn find_late_address(
    peers: &PeerHints,
    facts: AddressFacts<'_>,
    settings: AddressSettings<'_>,
    source: impl Fn(SocketAddr) -> Option<IpAddr>,
) -> Option<AddressError> {
    if !settings.ips.is_empty() || settings.interface.is_some() {
        return None;
    }
    if let Some(kept) = settings.used_by_k3s.first() {
        let gone = find_address(facts.addresses, Some(kept)).is_none();
        return gone
            .then(|| AddressError::Late(format!("k3s is set up with {kept}, which no interface has")));
    }
    let here = |ip: &IpAddr| find_address(facts.addresses, Some(ip)).is_some();
    if settings.founders.iter().any(here) {
        return None;
    }
    // A founder in 100.64.0.0/10 is reachable only over a VPN, so wait for the VPN's interface.
    if let Some(founder) = settings.founders.iter().find(|ip| is_in_vpn_range(**ip))
        && !facts.addresses.iter().any(|address| is_in_vpn_range(address.ip))
    {
        return Some(AddressError::Late(format!(
            "the founder {founder} has the address of a VPN such as Tailscale, and no interface has one"
        )));
    }
    let is_reached_from_public_address = |peer: &&SocketAddr| {
        is_private(peer.ip()) && source(**peer).is_some_and(|ip| is_usable(ip) && !is_private(ip))
    };
    let peer = peers.addresses.iter().find(is_reached_from_public_address)?;
    Some(AddressError::Late(format!(
        "the peer {} has a private address, and the way there leaves by a public one",
        peer.ip()
    )))
}

/// The local addresses by which peers are reached. `source` returns the kernel's source address for a peer.
fn sources_for_peers(
    peers: &PeerHints,
    addresses: &[Address],
    source: impl Fn(SocketAddr) -> Option<IpAddr>,
) -> Vec<IpAddr> {
    let own = |peer: &SocketAddr| addresses.iter().any(|address| address.ip == peer.ip());
    let others = peers.addresses.iter().chain(&peers.resolved).filter(|peer| !own(peer));
    let mut sources: Vec<IpAddr> = others.filter_map(|peer| source(*peer)).collect();
    if sources.is_empty() {
        // The list names no other machine, so take this machine's own entry. Resolved names do not count for that,
        // because many resolvers return all of a machine's addresses for its own name.
        sources.extend(peers.addresses.iter().filter(|peer| own(peer)).map(|peer| peer.ip()));
    }
    for (first, prefix) in &peers.networks {
        let within =
            addresses.iter().map(|address| address.ip).filter(|ip| is_in_network(*ip, *first, *prefix));
        let within: Vec<IpAddr> = within.collect();
        if within.is_empty() {
            // Only the route is looked up, so any port will do.
            sources.extend(source(SocketAddr::new(*first, 9)));
        }
        sources.extend(within);
    }
    // A name may lead to the loopback: Debian has the machine's own name there.
    sources.retain(|ip| is_usable(*ip));
    sources
}

/// Whether two addresses agree in their first `prefix` bits.
pub fn is_in_network(one: IpAddr, other: IpAddr, prefix: u8) -> bool {
    IpNet::new(other, prefix).is_ok_and(|network| network.contains(&one))
}

/// An error if several interfaces could lead to the peers and no seed's name resolves yet. Otherwise the choice
/// would depend on how soon after the boot DNS works.
fn find_unresolved_seeds(
    peers: &PeerHints,
    facts: AddressFacts<'_>,
    settings: AddressSettings<'_>,
) -> Option<AddressError> {
    let is_configured = !settings.ips.is_empty() || settings.interface.is_some();
    let keeps_address = find_address(facts.addresses, settings.used_by_k3s.first()).is_some();
    let are_names_unresolved = !peers.names.is_empty() && facts.toward_peers.is_empty();
    if is_configured || keeps_address || !are_names_unresolved {
        return None;
    }
    let mut interfaces: Vec<&str> = candidates(facts.addresses)
        .into_iter()
        .filter(|address| address.ip.is_ipv6() == settings.v6_first)
        .map(|address| address.interface.as_str())
        .collect();
    interfaces.sort_unstable();
    interfaces.dedup();
    (interfaces.len() > 1).then(|| AddressError::Unresolved {
        interfaces: interfaces.join(" and "),
        names: peers.names.join(", "),
    })
}

/// Every address of this machine.
pub fn addresses() -> Result<Vec<Address>, AddressError> {
    let address = |i: if_addrs::Interface| Address { ip: i.ip(), prefix: prefix_of(&i), interface: i.name };
    Ok(if_addrs::get_if_addrs().map_err(unreadable)?.into_iter().map(address).collect())
}

/// An address in the family of `own` at which strangers may reach this machine, even if `own` is private.
pub fn find_public_address(own: IpAddr) -> Result<Option<IpAddr>, AddressError> {
    Ok(find_public(&addresses()?, own))
}

fn find_public(addresses: &[Address], own: IpAddr) -> Option<IpAddr> {
    for address in addresses {
        let leads_outside = address.ip == own || kind_of(&address.interface) == LinkKind::Machine;
        if leads_outside && address.ip.is_ipv4() == own.is_ipv4() && is_public(address.ip) {
            return Some(address.ip);
        }
    }
    None
}

pub fn prefix_of(interface: &if_addrs::Interface) -> u8 {
    match &interface.addr {
        if_addrs::IfAddr::V4(v4) => v4.prefixlen,
        if_addrs::IfAddr::V6(v6) => v6.prefixlen,
    }
}

/// The interface that has an address; none when this machine does not have it.
pub fn interface_of(ip: IpAddr) -> Option<String> {
    addresses().ok()?.into_iter().find(|address| address.ip == ip).map(|address| address.interface)
}

/// Whether this machine certainly does not have an address. If its addresses are unknown, it may have it.
pub fn lacks_address(ip: IpAddr) -> bool {
    addresses().is_ok_and(|all| all.iter().all(|address| address.ip != ip))
}

/// The prefix length of this address's network, and the index of its interface.
pub fn network_of(own: IpAddr) -> anyhow::Result<(u8, u32)> {
    let found = if_addrs::get_if_addrs()?.into_iter().find(|interface| interface.ip() == own);
    let found = found.with_context(|| format!("{own} is not an address of this machine"))?;
    Ok((prefix_of(&found), found.index.with_context(|| format!("interface {} has no number", found.name))?))
}

/// The address that the kernel would send from; none if there is no route. A connected UDP socket sends
/// nothing by itself.
pub fn source_toward(seed: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if seed.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    socket.connect(seed).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(all: &[(&str, &str, u8)]) -> Vec<Address> {
        let address = |(interface, ip, prefix): &(&str, &str, u8)| Address {
            interface: (*interface).into(),
            ip: ip.parse().unwrap(),
            prefix: *prefix,
        };
        all.iter().map(address).collect()
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_public_address_counts_on_every_interface_that_leads_outside() {
        for (interface, other, counts) in [
            ("eth1", "203.0.113.1", true),
            ("eth1", "192.168.0.1", false),
            ("eth1", "2001:db8::1", false),
            ("dummy0", "203.0.113.254", false),
            ("docker0", "172.80.0.1", false),
        ] {
            let all = addresses(&[("eth0", "10.0.0.11", 24), (interface, other, 24)]);
            assert_eq!(find_public(&all, ip("10.0.0.11")), counts.then(|| ip(other)), "{interface} {other}");
        }
    }

    const HOST: [(&str, &str, u8); 6] = [
        ("lo", "127.0.0.1", 8),
        ("eth0", "fe80::1", 64),
        ("eth0", "fd00::5", 64),
        ("eth0", "10.0.0.5", 24),
        ("eth1", "192.168.1.5", 24),
        ("docker0", "172.17.0.1", 16),
    ];

    /// Tailscale's interface has an address without a network, and the default route uses another interface.
    #[test]
    fn the_own_address_that_founders_lists_is_the_nodes_whichever_interface_has_it() {
        let host = [("eth0", "10.0.0.5", 24), ("eth0", "10.0.0.50", 24), ("tailscale0", "100.64.0.1", 32)];
        let all = addresses(&host);
        let ips = |texts: &[&str]| texts.iter().map(|text| ip(text)).collect::<Vec<IpAddr>>();
        let facts = AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[all[0].ip] };
        for (founders, kept, wanted) in [
            (&["100.64.0.1", "100.64.0.2", "100.64.0.3"][..], &[][..], "100.64.0.1"),
            (&["10.0.0.50", "10.0.0.51"], &[], "10.0.0.50"),
            // A worker, and a member.
            (&["10.0.0.51", "10.0.0.52"], &[], "10.0.0.5"),
            (&["100.64.0.1", "100.64.0.2"], &["10.0.0.5"], "10.0.0.5"),
        ] {
            let (founders, kept) = (ips(founders), ips(kept));
            let settings =
                AddressSettings { founders: &founders, used_by_k3s: &kept, ..AddressSettings::default() };
            assert_eq!(choose(facts, settings).unwrap().ip.to_string(), wanted, "{founders:?}");
        }
        // A machine that is not a founder reaches them through the tunnel.
        let founders = ips(&["100.64.0.2", "100.64.0.3"]);
        let settings = AddressSettings { founders: &founders, ..AddressSettings::default() };
        let through = AddressFacts { toward_peers: &[all[2].ip], ..facts };
        assert_eq!(choose(through, settings).unwrap().ip, all[2].ip);
        let without_founders = choose(through, AddressSettings::default()).unwrap();
        assert_eq!(without_founders.ip, all[0].ip, "a VPN that nobody named");
        // The tunnel comes up after the agent.
        let early = AddressFacts { addresses: &all[..2], ..facts };
        let founders = ips(&["100.64.0.1", "100.64.0.2"]);
        let settings = AddressSettings { founders: &founders, ..AddressSettings::default() };
        let nowhere = |_| None;
        let error = find_late_address(&PeerHints::default(), early, settings, nowhere);
        assert!(matches!(error, Some(AddressError::Late(_))));
        assert_eq!(find_late_address(&PeerHints::default(), facts, settings, nowhere), None);
    }

    #[test]
    fn the_address_follows_the_wish_then_the_seeds_then_the_route() {
        let settings = |ips, interface| AddressSettings { ips, interface, ..AddressSettings::default() };
        let (six, nowhere_here) = ([ip("fd00::5")], [ip("10.9.9.9")]);
        let plain = AddressSettings::default();
        let v6 = AddressSettings { v6_first: true, ..plain };
        let docker = settings(&[], Some("docker0"));
        for (name, route, toward, settings, wanted) in [
            ("route", Some("eth0"), "", plain, Ok("10.0.0.5")),
            ("IPv6 pods", Some("eth0"), "", v6, Ok("fd00::5")),
            ("interface", Some("eth0"), "", settings(&[], Some("eth1")), Ok("192.168.1.5")),
            ("a container's interface, asked for", Some("eth0"), "", docker, Ok("172.17.0.1")),
            ("node-ip", None, "", settings(&six, None), Ok("fd00::5")),
            ("seeds", Some("eth0"), "192.168.1.5", plain, Ok("192.168.1.5")),
            ("seeds by IPv6, pods by IPv4", Some("eth0"), "fd00::5", plain, Ok("10.0.0.5")),
            ("seeds behind a container bridge", Some("eth0"), "172.17.0.1", plain, Ok("10.0.0.5")),
            ("no route", None, "192.168.1.5", plain, Err(AddressError::NoRoute)),
            ("loopback", None, "", settings(&[], Some("lo")), Err(AddressError::Interface("lo".into()))),
            ("a route by an interface without an address", Some("eth9"), "", plain, Ok("10.0.0.5")),
        ] {
            let all = addresses(&HOST);
            let toward: Vec<IpAddr> = toward.parse().into_iter().collect();
            let chosen = choose(AddressFacts { addresses: &all, route, toward_peers: &toward }, settings);
            assert_eq!(chosen.map(|choice| choice.ip), wanted.map(ip), "{name}");
        }
        let all = addresses(&HOST);
        let facts = AddressFacts { addresses: &all, ..AddressFacts::default() };
        let nowhere = choose(facts, settings(&nowhere_here, None));
        assert!(matches!(nowhere, Err(AddressError::NotHere(..))));
    }

    #[test]
    fn among_the_addresses_of_one_interface_the_private_and_the_first_win_and_virtual_ones_lose() {
        let chosen = |all: &[(&str, &str, u8)]| {
            let all = addresses(all);
            let facts = AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[] };
            choose(facts, AddressSettings::default()).unwrap()
        };
        let virtual_first = [("eth0", "10.0.0.100", 32), ("eth0", "10.0.0.5", 24)];
        assert_eq!(chosen(&virtual_first).ip, ip("10.0.0.5"));
        let public_first = [("eth0", "203.0.113.5", 24), ("eth0", "10.0.0.5", 24)];
        assert_eq!(chosen(&public_first).ip, ip("10.0.0.5"));
        assert_eq!(chosen(&[("eth0", "10.0.0.5", 24), ("eth0", "10.0.0.6", 24)]).ip, ip("10.0.0.5"));
        // A cloud that gives every machine an address without a network.
        assert_eq!(chosen(&[("eth0", "10.0.0.100", 32)]).ip, ip("10.0.0.100"));
        // With only an IPv6 address, it is chosen whatever the pods have. The mismatch is reported elsewhere.
        assert_eq!(chosen(&[("eth0", "2001:db8::5", 64)]).ip, ip("2001:db8::5"));
        // A default route by a tunnel is taken when there is nothing else.
        let tunnel = addresses(&[("tun0", "10.8.0.5", 24), ("docker0", "172.17.0.1", 16)]);
        let facts = AddressFacts { addresses: &tunnel, route: Some("tun0"), toward_peers: &[] };
        assert_eq!(choose(facts, AddressSettings::default()).unwrap().ip, ip("10.8.0.5"));
    }

    #[test]
    fn a_cable_beats_an_uplink_by_wifi_unless_it_has_no_lease_or_the_peers_are_elsewhere() {
        let uplink = ("wlan0", "192.168.1.5", 24);
        for (other, toward_peers, wanted) in [
            (("eth0", "10.0.0.1", 24), &[][..], "10.0.0.1"),
            (("eth0", "10.0.0.1", 24), &[ip(uplink.1)], uplink.1),
            (("eth0", "169.254.7.9", 16), &[], uplink.1),
            (("vboxnet0", "192.168.56.1", 24), &[], uplink.1),
        ] {
            let all = addresses(&[uplink, other]);
            let facts = AddressFacts { addresses: &all, route: Some("wlan0"), toward_peers };
            let choice = choose(facts, AddressSettings::default()).unwrap();
            assert_eq!(choice.ip, ip(wanted), "{choice}");
            assert!(!choice.to_string().contains("public"), "{choice}");
        }
    }

    #[test]
    fn pods_of_both_families_want_an_address_of_each_on_one_interface() {
        let seen = |all: &[(&str, &str, u8)], settings: AddressSettings<'_>| {
            let all = addresses(all);
            let chosen =
                choose(AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[] }, settings);
            chosen.map(|choice| (choice.ip, choice.second))
        };
        let both = AddressSettings { is_dual_stack: true, ..AddressSettings::default() };
        let six_first = AddressSettings { v6_first: true, ..both };
        let (four, six) = (ip("10.0.0.5"), ip("fd00::5"));
        assert_eq!(seen(&HOST, both), Ok((four, Some(six))));
        assert_eq!(seen(&HOST, six_first), Ok((six, Some(four))));
        // If one address is given, the other comes from the same interface.
        let given = [ip("192.168.1.5")];
        let eth1_alone = seen(&HOST, AddressSettings { ips: &given, ..both });
        assert_eq!(eth1_alone, Err(AddressError::OneFamily { interface: "eth1".into(), family: "IPv6" }));
        let pair = [ip("192.168.1.5"), six];
        assert_eq!(seen(&HOST, AddressSettings { ips: &pair, ..both }), Ok((pair[0], Some(six))));
        let gone = [four, ip("fd00::99")];
        assert!(matches!(
            seen(&HOST, AddressSettings { ips: &gone, ..both }),
            Err(AddressError::NotHere(..))
        ));
        // Unique local comes before global, like private before public in IPv4. Link-local does not count.
        let globals = [
            ("eth0", "10.0.0.5", 24),
            ("eth0", "2001:db8::5", 64),
            ("eth0", "fd00::5", 64),
            ("eth0", "fe80::1", 64),
        ];
        assert_eq!(seen(&globals, both), Ok((four, Some(six))));
        let only_local = [("eth0", "10.0.0.5", 24), ("eth0", "fe80::1", 64)];
        assert!(matches!(seen(&only_local, both), Err(AddressError::OneFamily { family: "IPv6", .. })));
        let only_six = AddressSettings { v6_first: true, ..AddressSettings::default() };
        assert_eq!(seen(&[("eth0", "fd00::5", 64)], only_six), Ok((six, None)));
        let all = addresses(&HOST);
        let message = choose(AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[] }, both)
            .unwrap()
            .to_string();
        assert!(
            message.starts_with("10.0.0.5 and fd00::5 on eth0: a private address, the default"),
            "{message}"
        );
        assert!(!message.contains("passed over fd00::5"), "{message}");
    }

    #[test]
    fn a_choice_explains_itself() {
        let all = addresses(&HOST);
        let facts = AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[ip("10.0.0.5")] };
        assert_eq!(
            choose(facts, AddressSettings::default()).unwrap().to_string(),
            "10.0.0.5 on eth0: the way to the peers, a private address, the default route's interface; passed over fd00::5 on \
             eth0 (not of the family of the pod network), 192.168.1.5 on eth1 (not the way to the peers), 172.17.0.1 on docker0 \
             (made by a container engine or hypervisor)"
        );
    }

    /// Two cards: every virtual machine has the first one's address, and its default route leaves by it.
    const NAT: [(&str, &str, u8); 2] = [("eth0", "10.0.2.15", 24), ("eth1", "192.168.56.11", 24)];
    /// A cloud machine whose private address has no network prefix.
    const CLOUD: [(&str, &str, u8); 2] = [("eth0", "203.0.113.9", 32), ("enp7s0", "10.0.1.5", 32)];
    /// A cloud that puts an address of its own next to the public one.
    const ANCHOR: [(&str, &str, u8); 3] =
        [("eth0", "203.0.113.9", 20), ("eth0", "10.19.0.7", 16), ("eth1", "10.114.0.4", 20)];

    /// Mocks the kernel's routing: directly into a /24 in which the machine has an address, otherwise by the
    /// first card.
    fn source_towards(all: &[Address]) -> impl Fn(SocketAddr) -> Option<IpAddr> + '_ {
        |to: SocketAddr| {
            let near = all.iter().find(|address| is_in_network(address.ip, to.ip(), 24));
            near.or(all.first()).map(|address| address.ip)
        }
    }

    fn peers(addresses: &[&str], resolved: &[&str], networks: &[(&str, u8)]) -> PeerHints {
        let at = |all: &[&str]| all.iter().map(|text| SocketAddr::new(ip(text), 7846)).collect();
        PeerHints {
            addresses: at(addresses),
            resolved: at(resolved),
            networks: networks.iter().map(|(first, prefix)| (ip(first), *prefix)).collect(),
            names: vec![],
        }
    }

    #[test]
    fn the_interface_by_which_peers_are_reached_wins_however_they_were_given() {
        for (what, all, peers, wanted) in [
            ("addresses", &NAT[..], peers(&["192.168.56.12"], &[], &[]), "192.168.56.11"),
            ("names", &NAT, peers(&[], &["192.168.56.12"], &[]), "192.168.56.11"),
            (
                "its own name gives every address",
                &NAT,
                peers(&[], &["10.0.2.15", "192.168.56.11", "192.168.56.12"], &[]),
                "192.168.56.11",
            ),
            ("a network that is swept", &NAT, peers(&[], &[], &[("192.168.56.0", 24)]), "192.168.56.11"),
            ("alone on the list", &NAT, peers(&["192.168.56.11"], &[], &[]), "192.168.56.11"),
            ("the loopback tells nothing", &NAT, peers(&[], &["127.0.1.1"], &[]), "192.168.56.11"),
            ("nothing is told", &NAT, peers(&[], &[], &[]), "192.168.56.11"),
            ("a private network beside the public one", &CLOUD, peers(&[], &[], &[]), "10.0.1.5"),
            ("peers at public addresses", &CLOUD, peers(&["203.0.113.10"], &[], &[]), "203.0.113.9"),
            ("a cloud's own address", &ANCHOR, peers(&[], &[], &[]), "10.114.0.4"),
        ] {
            let all = addresses(all);
            // Many distributions resolve the machine's own name to its loopback.
            let source =
                |to: SocketAddr| if to.ip().is_loopback() { Some(to.ip()) } else { source_towards(&all)(to) };
            let toward_peers = sources_for_peers(&peers, &all, source);
            let facts = AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &toward_peers };
            assert_eq!(choose(facts, AddressSettings::default()).unwrap().ip, ip(wanted), "{what}");
        }
    }

    #[test]
    fn the_order_in_which_drivers_come_up_changes_nothing() {
        let mut all =
            addresses(&[("eth2", "10.0.2.5", 24), ("eth1", "10.0.1.5", 24), ("eth0", "198.51.100.5", 24)]);
        for _ in 0..3 {
            all.rotate_left(1);
            let facts = AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[] };
            assert_eq!(choose(facts, AddressSettings::default()).unwrap().ip, ip("10.0.1.5"));
        }
    }

    #[test]
    fn a_member_keeps_its_address_while_it_has_it_and_a_word_of_the_operator_counts_more() {
        let all = addresses(&CLOUD);
        let chosen = |kept: &[IpAddr], interface| {
            let facts =
                AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[ip("10.0.1.5")] };
            choose(facts, AddressSettings { used_by_k3s: kept, interface, ..AddressSettings::default() })
                .unwrap()
        };
        let kept = chosen(&[ip("203.0.113.9")], None);
        assert!(kept.ip == ip("203.0.113.9") && kept.to_string().contains("k3s is set up with it"), "{kept}");
        assert_eq!(chosen(&[ip("203.0.113.9")], Some("enp7s0")).ip, ip("10.0.1.5"));
        assert_eq!(chosen(&[ip("203.0.113.77")], None).ip, ip("10.0.1.5"), "it was given another one");
    }

    #[test]
    fn a_choice_that_would_be_another_one_a_little_later_is_not_made() {
        let all = addresses(&NAT);
        let facts = AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[] };
        let names = PeerHints { names: vec!["k1".into(), "k2".into()], ..PeerHints::default() };
        let message = find_unresolved_seeds(&names, facts, AddressSettings::default()).unwrap().to_string();
        assert!(message.contains("eth0 and eth1") && message.contains("k1, k2"), "{message}");
        let one_card = addresses(&NAT[..1]);
        let (configured, kept) = (Some("eth1"), [ip("10.0.2.15")]);
        let plain = AddressSettings::default();
        for (what, facts, settings) in [
            ("one card", AddressFacts { addresses: &one_card, ..facts }, plain),
            ("the way is known", AddressFacts { toward_peers: &[ip("192.168.56.11")], ..facts }, plain),
            ("the interface is set", facts, AddressSettings { interface: configured, ..plain }),
            ("a member", facts, AddressSettings { used_by_k3s: &kept, ..plain }),
        ] {
            assert_eq!(find_unresolved_seeds(&names, facts, settings), None, "{what}");
        }
        // The private card comes after the boot.
        let early = addresses(&CLOUD[..1]);
        let facts = AddressFacts { addresses: &early, route: Some("eth0"), toward_peers: &[] };
        let (near, far) = (peers(&["10.0.1.6"], &[], &[]), peers(&["203.0.113.10"], &[], &[]));
        let kept = [ip("10.0.1.5")];
        let member = AddressSettings { used_by_k3s: &kept, ..AddressSettings::default() };
        let late = |peers, facts, settings| {
            find_late_address(peers, facts, settings, source_towards(&early)).is_some()
        };
        assert!(late(&near, facts, plain) && !late(&far, facts, plain));
        assert!(late(&far, facts, member));
        assert!(!late(&near, facts, AddressSettings { interface: configured, ..member }));
        let both = addresses(&CLOUD);
        assert!(!late(&near, AddressFacts { addresses: &both, ..facts }, member));
    }

    #[test]
    fn a_public_address_is_not_chosen_for_private_peers_unless_it_is_named() {
        let waits = |all: &[(&str, &str, u8)], seeds: &[&str], settings: AddressSettings<'_>| {
            let all = addresses(all);
            let peers = peers(seeds, &[], &[]);
            let toward_peers = sources_for_peers(&peers, &all, source_towards(&all));
            let facts = AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &toward_peers };
            refuse_public(&peers, &choose(facts, settings).unwrap(), settings).is_some()
        };
        let plain = AddressSettings::default();
        let public = &CLOUD[..1];

        assert!(waits(public, &["10.0.1.6"], plain));
        assert!(waits(public, &["10.0.1.6"], AddressSettings { used_by_k3s: &[ip("10.0.1.5")], ..plain }));
        assert!(!waits(&CLOUD, &["10.0.1.6"], plain), "the private card has come");
        assert!(!waits(public, &["10.0.1.6", "203.0.113.10"], plain), "a peer is public, too");
        assert!(!waits(public, &[], plain));
        assert!(!waits(&[("eth0", "100.64.3.4", 16)], &["10.0.1.6"], plain), "a cloud's second range");

        let own = [ip("203.0.113.9")];
        for named in [
            AddressSettings { ips: &own, ..plain },
            AddressSettings { used_by_k3s: &own, ..plain },
            AddressSettings { in_user_k3s_config: &own, ..plain },
            AddressSettings { interface: Some("eth0"), ..plain },
        ] {
            assert!(!waits(public, &["10.0.1.6"], named), "{named:?}");
        }
    }

    #[test]
    fn the_way_to_a_seed_on_this_machine_is_its_own_address() {
        assert_eq!(source_toward("127.0.0.1:7846".parse().unwrap()), Some(ip("127.0.0.1")));
    }

    #[test]
    fn an_invited_machine_uses_the_vpn_through_which_it_reaches_the_servers() {
        let all = addresses(&[("eth0", "10.0.0.5", 24), ("tailscale0", "100.64.0.2", 32)]);
        let settings = AddressSettings { is_invited: true, ..AddressSettings::default() };

        for own in &all {
            let facts = AddressFacts { addresses: &all, route: Some("eth0"), toward_peers: &[own.ip] };
            assert_eq!(choose(facts, settings).unwrap().interface, own.interface);
        }
    }
}
