//! Keeps pods away from the clouds' metadata services, which hand out the machine's user-data and its identity. With
//! either, a pod could get the cluster token.
//!
//! The block consists of routing rules, because they need no package and survive the reload of a firewall:
//!
//! ```text
//! 80: from all iif lo goto 82            the machine's own packets skip the block
//! 81: from all to ADDRESS ... prohibit   one rule for each service
//! 82: from all nop
//! 83: from all ... goto 85               the machine's own packets; TCP, UDP and ICMP
//! 84: from all to ADDRESS unreachable    one rule for each service
//! 85: from all nop
//! ```
//!
//! Rule 84 is for eBPF programs that forward packets themselves. Cilium's looks the route up without a protocol or
//! ports, so rule 81 cannot match. `bpf_fib_lookup` answers `unreachable` with "not forwarded", and Cilium then leaves
//! the packet to the kernel, where rule 81 applies. It would drop the packet after `prohibit`, and with it DNS.

pub mod users;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NlasIterator};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use netlink_packet_route::{AddressFamily, IpProtocol};

use super::netlink::{encode, send_request};

/// The block must come before the rules of CNI plugins and VPNs, which begin at priority 100. It leaves the lowest
/// numbers free, because the kernel puts a rule that is added without a priority before the lowest existing one.
const SKIP_PRIORITY: u32 = 80;
const BLOCK_PRIORITY: u32 = 81;
const END_PRIORITY: u32 = 82;
const EBPF_SKIP_PRIORITY: u32 = 83;
const EBPF_BLOCK_PRIORITY: u32 = 84;
const EBPF_END_PRIORITY: u32 = 85;

const SERVICES_V4: [Ipv4Addr; 4] = [
    Ipv4Addr::new(169, 254, 169, 254),
    // Scaleway, Azure's WireServer and Alibaba.
    Ipv4Addr::new(169, 254, 42, 42),
    Ipv4Addr::new(168, 63, 129, 16),
    Ipv4Addr::new(100, 100, 100, 200),
];
/// AWS, Google, Akamai and Oracle.
const SERVICES_V6: [Ipv6Addr; 4] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1),
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
];
/// Scaleway's metadata address lies in the IPv6 pod network that k3s's manual suggests, so a pod may have it. Only
/// privileged source ports are blocked for it, because Scaleway gives the user-data only to those.
const SCALEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42);
const PRIVILEGED_PORTS: RulePortRange = RulePortRange { start: 1, end: 1_023 };
/// The destination ports that are blocked. They cover the metadata services (80 to 32526), but not DNS on port 53,
/// nor the ephemeral ports from which some of these addresses send a load balancer's health checks.
const SERVICE_PORTS: RulePortRange = RulePortRange { start: 54, end: 32_767 };

/// The size of the kernel's `fib_rule_hdr`, and the offsets of two of its fields.
const HEADER_BYTES: usize = 12;
const FAMILY_OFFSET: usize = 0;
const ACTION_OFFSET: usize = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetadataBlock {
    Complete,
    Partial,
    Missing,
}

pub fn read() -> io::Result<MetadataBlock> {
    Ok(compare(&list_installed()?))
}

/// Adds the rules that are missing.
pub fn set() -> io::Result<()> {
    let installed = list_installed()?;
    add_rules(&list_wanted(&installed), &installed)
}

pub fn remove() -> io::Result<()> {
    delete(libc::RTM_DELRULE, list_wanted(&list_installed()?).into_iter().rev().collect())
}

fn add_rules(wanted: &[Vec<u8>], installed: &[Vec<u8>]) -> io::Result<()> {
    for rule in wanted.iter().filter(|rule| !is_among(rule, installed)) {
        // Muster's service and its check before a start of k3s may add the same rule at the same time.
        match send_request(libc::RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, rule.clone()) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Deletes rules or routes, as `request` says.
fn delete(request: u16, entries: Vec<Vec<u8>>) -> io::Result<()> {
    for entry in entries {
        match send_request(request, 0, entry) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn list_installed() -> io::Result<Vec<Vec<u8>>> {
    let installed = send_request(libc::RTM_GETRULE, NLM_F_DUMP, encode(&RuleMessage::default()))?;
    if !has_family(&installed, AddressFamily::Inet) {
        return Err(io::Error::other("this kernel has no routing rules (CONFIG_IP_MULTIPLE_TABLES)"));
    }
    Ok(installed)
}

/// Whether the kernel supports this address family, which shows in its having default rules for it.
fn has_family(installed: &[Vec<u8>], family: AddressFamily) -> bool {
    installed.iter().any(|rule| rule.get(FAMILY_OFFSET) == Some(&u8::from(family)))
}

fn compare(installed: &[Vec<u8>]) -> MetadataBlock {
    let wanted = list_wanted(installed);
    match wanted.iter().filter(|rule| is_among(rule, installed)).count() {
        0 => MetadataBlock::Missing,
        count if count == wanted.len() => MetadataBlock::Complete,
        _ => MetadataBlock::Partial,
    }
}

fn is_among(wanted: &[u8], installed: &[Vec<u8>]) -> bool {
    installed.iter().any(|rule| is_same(wanted, rule))
}

/// Whether an installed rule has the wanted rule's header and attributes. The kernel adds attributes of its own.
fn is_same(wanted: &[u8], installed: &[u8]) -> bool {
    if installed.len() < HEADER_BYTES || installed[..=ACTION_OFFSET] != wanted[..=ACTION_OFFSET] {
        return false;
    }
    let listed: Vec<_> = NlasIterator::new(&installed[HEADER_BYTES..]).flatten().collect();
    NlasIterator::new(&wanted[HEADER_BYTES..]).flatten().all(|attribute| {
        listed.iter().any(|other| other.kind() == attribute.kind() && other.value() == attribute.value())
    })
}

/// The encoded rules of the block. The skip comes first, so the machine itself is never blocked while they are added.
fn list_wanted(installed: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut rules = Vec::from(build_skip(AddressFamily::Inet));
    rules.extend(SERVICES_V4.map(|address| build_block(address.into(), BLOCK_PRIORITY)));
    rules.extend(build_ebpf_rules(AddressFamily::Inet, IpProtocol::Icmp, SERVICES_V4.map(IpAddr::from)));
    if has_family(installed, AddressFamily::Inet6) {
        rules.extend(build_skip(AddressFamily::Inet6));
        rules.extend(SERVICES_V6.map(|address| build_block(address.into(), BLOCK_PRIORITY)));
        let mut scaleway = build_block(SCALEWAY_V6.into(), BLOCK_PRIORITY);
        scaleway.attributes.push(RuleAttribute::SourcePortRange(PRIVILEGED_PORTS));
        rules.push(scaleway);
        let services = SERVICES_V6.into_iter().chain([SCALEWAY_V6]).map(IpAddr::from);
        rules.extend(build_ebpf_rules(
            AddressFamily::Inet6,
            IpProtocol::Other(libc::IPPROTO_ICMPV6),
            services,
        ));
    }
    rules.iter().map(encode).collect()
}

/// The rule at which the block ends, and the rule that sends the machine's own packets there.
fn build_skip(family: AddressFamily) -> [RuleMessage; 2] {
    let mut skip = build_rule(family, SKIP_PRIORITY, RuleAction::Goto);
    skip.attributes.extend([RuleAttribute::Iifname("lo".to_owned()), RuleAttribute::Goto(END_PRIORITY)]);
    [build_rule(family, END_PRIORITY, RuleAction::Nop), skip]
}

/// No rule can match the lack of a protocol, so the lookups that have one skip these blocks.
fn build_ebpf_rules(
    family: AddressFamily,
    icmp: IpProtocol,
    services: impl IntoIterator<Item = IpAddr>,
) -> Vec<RuleMessage> {
    let mut rules = vec![build_rule(family, EBPF_END_PRIORITY, RuleAction::Nop)];
    let protocols = [IpProtocol::Tcp, IpProtocol::Udp, icmp].map(RuleAttribute::IpProtocol);
    for selector in protocols.into_iter().chain([RuleAttribute::Iifname("lo".to_owned())]) {
        let mut skip = build_rule(family, EBPF_SKIP_PRIORITY, RuleAction::Goto);
        skip.attributes.extend([selector, RuleAttribute::Goto(EBPF_END_PRIORITY)]);
        rules.push(skip);
    }
    for address in services {
        rules.push(build_rule_for(address, EBPF_BLOCK_PRIORITY, RuleAction::Unreachable));
    }
    rules
}

fn build_block(address: IpAddr, priority: u32) -> RuleMessage {
    let mut rule = build_rule_for(address, priority, RuleAction::Prohibit);
    rule.attributes.extend([
        RuleAttribute::IpProtocol(IpProtocol::Tcp),
        RuleAttribute::DestinationPortRange(SERVICE_PORTS),
    ]);
    rule
}

fn build_rule_for(address: IpAddr, priority: u32, action: RuleAction) -> RuleMessage {
    let (family, bits) =
        if address.is_ipv4() { (AddressFamily::Inet, 32) } else { (AddressFamily::Inet6, 128) };
    let mut rule = build_rule(family, priority, action);
    rule.header.dst_len = bits;
    rule.attributes.push(RuleAttribute::Destination(address));
    rule
}

fn build_rule(family: AddressFamily, priority: u32, action: RuleAction) -> RuleMessage {
    let mut rule = RuleMessage::default();
    (rule.header.family, rule.header.action) = (family, action);
    // Mark the rule as the kernel's, because systemd-networkd deletes all other rules that it does not know.
    rule.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::Protocol(RouteProtocol::Kernel)];
    rule
}

#[cfg(test)]
mod tests {
    use super::*;

    fn default_rules(families: &[AddressFamily]) -> Vec<Vec<u8>> {
        families.iter().map(|family| encode(&build_rule(*family, 32_766, RuleAction::ToTable))).collect()
    }

    #[test]
    fn the_block_is_complete_only_with_every_rule() {
        let mut installed = default_rules(&[AddressFamily::Inet, AddressFamily::Inet6]);
        assert_eq!(compare(&installed), MetadataBlock::Missing);

        for mut rule in list_wanted(&installed) {
            rule.extend(encode(&RuleAttribute::Table(0)));
            installed.push(rule);
        }
        assert_eq!(compare(&installed), MetadataBlock::Complete);

        for deleted in 2..installed.len() {
            let mut rest = installed.clone();
            rest.remove(deleted);
            assert_eq!(compare(&rest), MetadataBlock::Partial, "without rule {deleted}");
        }
    }

    #[test]
    fn a_kernel_without_ipv6_needs_no_rules_for_it() {
        let wanted = list_wanted(&default_rules(&[AddressFamily::Inet]));
        assert!(has_family(&wanted, AddressFamily::Inet) && !has_family(&wanted, AddressFamily::Inet6));
    }
}
