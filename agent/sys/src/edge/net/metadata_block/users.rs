//! Keeps the machine's own users away from the metadata services, except for those that are trusted.
//!
//! ```text
//! 76: from all iif lo uidrange U-U goto 79      one rule for each trusted user
//! 77: from all iif lo ... lookup 7846           IPv4 only
//! 78: from all to ADDRESS iif lo ... prohibit   one rule for each service
//! 79: from all nop
//! ```
//!
//! `prohibit` is not enough for IPv4: any user may bind a socket to an interface, and if the lookup of a route then
//! fails, the kernel assumes that the destination is on that link. So the table makes the lookup succeed for each
//! interface, with a route of the type `broadcast`, over which TCP refuses to connect.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RuleUidRange};
use netlink_packet_route::{AddressFamily, IpProtocol};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::{InterfaceFlags, if_nametoindex};

use super::{
    MetadataBlock, SERVICE_PORTS, SERVICES_V4, SERVICES_V6, add_rules, build_block, build_rule, delete,
    has_family, is_among, is_same, list_installed,
};
use crate::edge::net::link::{LinkKind, kind_of};
use crate::edge::net::netlink::{encode, send_request};

const SKIP_PRIORITY: u32 = 76;
const LOOKUP_PRIORITY: u32 = 77;
const BLOCK_PRIORITY: u32 = 78;
const END_PRIORITY: u32 = 79;
const TABLE: u32 = 7846;
/// What the kernel puts into a header in place of a table's number above 255.
const LARGE_TABLE: u8 = libc::RT_TABLE_COMPAT;

/// Encoded rules and routes. Their headers have the same size, and are compared in the same way.
struct Entries {
    rules: Vec<Vec<u8>>,
    routes: Vec<Vec<u8>>,
}

pub fn read(trusted_uids: &BTreeSet<u32>) -> io::Result<MetadataBlock> {
    let all_rules = list_installed()?;
    let (own, wanted) = (list_own(&all_rules)?, list_wanted(&all_rules, trusted_uids)?);
    if own.rules.is_empty() && own.routes.is_empty() {
        return Ok(MetadataBlock::Missing);
    }
    let is_complete = wanted.rules.iter().all(|rule| is_among(rule, &own.rules))
        && wanted.routes.iter().all(|route| is_among(route, &own.routes))
        && list_unwanted(own.rules, &wanted.rules).is_empty();
    Ok(if is_complete { MetadataBlock::Complete } else { MetadataBlock::Partial })
}

/// Adds what is missing, and deletes the rules of users who are no longer trusted.
pub fn set(trusted_uids: &BTreeSet<u32>) -> io::Result<()> {
    let all_rules = list_installed()?;
    let (own, wanted) = (list_own(&all_rules)?, list_wanted(&all_rules, trusted_uids)?);
    add_rules(&wanted.rules, &own.rules)?;
    for route in wanted.routes.into_iter().filter(|route| !is_among(route, &own.routes)) {
        send_request(libc::RTM_NEWROUTE, NLM_F_CREATE | NLM_F_APPEND, route)?;
    }
    delete(libc::RTM_DELRULE, list_unwanted(own.rules, &wanted.rules))
}

pub fn remove() -> io::Result<()> {
    let own = list_own(&list_installed()?)?;
    // The skips go after the blocks, so that root is never blocked.
    delete(libc::RTM_DELRULE, own.rules.into_iter().rev().collect())?;
    delete(libc::RTM_DELROUTE, own.routes)
}

fn list_unwanted(mut rules: Vec<Vec<u8>>, wanted: &[Vec<u8>]) -> Vec<Vec<u8>> {
    rules.retain(|rule| !wanted.iter().any(|wanted| is_same(wanted, rule)));
    rules
}

/// The installed entries of this block, for any user and interface. The rules are in the order in which they are added.
fn list_own(all_rules: &[Vec<u8>]) -> io::Result<Entries> {
    let mut rules = Vec::new();
    for pattern in build_rules(all_rules, &[None]) {
        rules.extend(all_rules.iter().filter(|rule| is_same(&pattern, rule)).cloned());
    }

    let patterns = SERVICES_V4.map(|address| encode(&build_route(address)));
    let mut request = RouteMessage::default();
    request.header.address_family = AddressFamily::Inet;
    let mut routes = send_request(libc::RTM_GETROUTE, NLM_F_DUMP, encode(&request))?;
    routes.retain(|route| patterns.iter().any(|pattern| is_same(pattern, route)));
    Ok(Entries { rules, routes })
}

fn list_wanted(all_rules: &[Vec<u8>], trusted_uids: &BTreeSet<u32>) -> io::Result<Entries> {
    let mut routes = Vec::new();
    for interface in list_uplinks()? {
        for mut route in SERVICES_V4.map(build_route) {
            route.attributes.push(RouteAttribute::Oif(interface));
            routes.push(encode(&route));
        }
    }
    let users: Vec<Option<u32>> = trusted_uids.iter().copied().map(Some).collect();
    Ok(Entries { rules: build_rules(all_rules, &users), routes })
}

/// The indexes of the interfaces behind which a metadata service may be.
fn list_uplinks() -> io::Result<BTreeSet<u32>> {
    let uplinks = getifaddrs()?.filter(|interface| {
        interface.address.is_some_and(|address| address.as_sockaddr_in().is_some())
            && interface.flags.contains(InterfaceFlags::IFF_UP)
            && kind_of(&interface.interface_name) == LinkKind::Machine
    });
    Ok(uplinks.filter_map(|interface| if_nametoindex(&*interface.interface_name).ok()).collect())
}

/// The skips come before the blocks, so a trusted user is never blocked while they are added. The user `None` gives
/// a pattern that matches the skip of any user.
fn build_rules(all_rules: &[Vec<u8>], users: &[Option<u32>]) -> Vec<Vec<u8>> {
    let mut rules = build_family(AddressFamily::Inet, users, &SERVICES_V4.map(IpAddr::V4));
    let mut lookup = build_own_rule(AddressFamily::Inet, LOOKUP_PRIORITY, RuleAction::ToTable);
    lookup.header.table = LARGE_TABLE;
    lookup.attributes.extend([
        RuleAttribute::Table(TABLE),
        RuleAttribute::IpProtocol(IpProtocol::Tcp),
        RuleAttribute::DestinationPortRange(SERVICE_PORTS),
    ]);
    rules.push(lookup);
    if has_family(all_rules, AddressFamily::Inet6) {
        rules.extend(build_family(AddressFamily::Inet6, users, &SERVICES_V6.map(IpAddr::V6)));
    }
    rules.iter().map(encode).collect()
}

fn build_family(family: AddressFamily, users: &[Option<u32>], services: &[IpAddr]) -> Vec<RuleMessage> {
    let mut rules = vec![build_rule(family, END_PRIORITY, RuleAction::Nop)];
    for user in users {
        let mut skip = build_own_rule(family, SKIP_PRIORITY, RuleAction::Goto);
        skip.attributes.push(RuleAttribute::Goto(END_PRIORITY));
        skip.attributes
            .extend(user.map(|uid| RuleAttribute::UidRange(RuleUidRange { start: uid, end: uid })));
        rules.push(skip);
    }
    for service in services {
        let mut block = build_block(*service, BLOCK_PRIORITY);
        block.attributes.push(RuleAttribute::Iifname("lo".to_owned()));
        rules.push(block);
    }
    rules
}

/// A rule for the packets that the machine itself sends.
fn build_own_rule(family: AddressFamily, priority: u32, action: RuleAction) -> RuleMessage {
    let mut rule = build_rule(family, priority, action);
    rule.attributes.push(RuleAttribute::Iifname("lo".to_owned()));
    rule
}

fn build_route(address: Ipv4Addr) -> RouteMessage {
    let mut route = RouteMessage::default();
    let header = &mut route.header;
    (header.address_family, header.destination_prefix_length) = (AddressFamily::Inet, 32);
    (header.table, header.protocol) = (LARGE_TABLE, RouteProtocol::Kernel);
    (header.scope, header.kind) = (RouteScope::Link, RouteType::Broadcast);
    route.attributes =
        vec![RouteAttribute::Table(TABLE), RouteAttribute::Destination(RouteAddress::Inet(address))];
    route
}
