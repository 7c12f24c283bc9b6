//! Builds and parses the Ethernet frames that ask who has an IP address, and that announce a new holder: ARP (RFC
//! 5227) for IPv4, and neighbour discovery (NDP, RFC 4861) for IPv6.
//!
//! A frame begins with the destination MAC address (bytes 0..6), the source (6..12) and the type (12..14).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub type MacAddress = [u8; 6];

const BROADCAST: MacAddress = [0xff; 6];
/// The target MAC address of an ARP request.
const UNKNOWN: MacAddress = [0; 6];
// Ethernet types.
const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
// ARP's operations.
pub const REQUEST: u16 = 1;
const REPLY: u16 = 2;
// ICMPv6's protocol number, and two of its message types.
pub const ICMPV6: u8 = 58;
pub const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The flag that makes an advertisement replace a neighbour's cache entry.
const OVERRIDE: u32 = 0x2000_0000;
/// The headers of two options of neighbour discovery: a type, and a length in units of eight bytes.
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
const SOURCE_MAC_OPTION: [u8; 2] = [1, 1];
/// The offset of the IPv6 header's "next header" field, after 14 bytes of Ethernet header.
pub const NEXT_HEADER_OFFSET: usize = 14 + 6;
/// The offset of the ICMPv6 type, after 40 bytes of IPv6 header. The target address begins 8 bytes later.
pub const ICMP_TYPE_OFFSET: usize = 14 + 40;

/// The Ethernet type of the frames that resolve this address.
pub fn ether_type(address: IpAddr) -> u16 {
    if address.is_ipv4() { ARP } else { IPV6 }
}

/// Builds a probe that asks who has the address. It has no sender IP address, so that no neighbour links the
/// address to this machine.
pub fn build_probe(own_mac: MacAddress, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => build_arp(own_mac, REQUEST, Ipv4Addr::UNSPECIFIED, UNKNOWN, address),
        IpAddr::V6(address) => build_solicitation(own_mac, Ipv6Addr::UNSPECIFIED, address, &[]),
    }
}

/// Builds an ordinary request for a neighbour's MAC address. `None` if the addresses are of different families.
pub fn build_lookup(own_mac: MacAddress, from: IpAddr, target: IpAddr) -> Option<Vec<u8>> {
    match (from, target) {
        (IpAddr::V4(from), IpAddr::V4(target)) => Some(build_arp(own_mac, REQUEST, from, UNKNOWN, target)),
        (IpAddr::V6(from), IpAddr::V6(target)) => {
            let option = [&SOURCE_MAC_OPTION[..], &own_mac].concat();
            Some(build_solicitation(own_mac, from, target, &option))
        }
        _ => None,
    }
}

/// The solicited-node multicast group, to which solicitations for this address are sent.
pub fn solicited_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]))
}

/// Announces to all neighbours that the address is here now. For IPv4 it sends a request and a reply, because
/// devices differ in which one they accept.
pub fn build_announcement(own_mac: MacAddress, address: IpAddr) -> Vec<Vec<u8>> {
    match address {
        IpAddr::V4(address) => {
            vec![
                build_arp(own_mac, REQUEST, address, UNKNOWN, address),
                build_arp(own_mac, REPLY, address, own_mac, address),
            ]
        }
        IpAddr::V6(address) => {
            let option = [&TARGET_MAC_OPTION[..], &own_mac].concat();
            let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
            vec![build_ndp(own_mac, address, all_nodes, ADVERTISEMENT, OVERRIDE, address, &option)]
        }
    }
}

/// The hardware address of another machine, if this frame shows that it has the address.
pub fn parse_holder_mac(frame: &[u8], own_mac: MacAddress, address: IpAddr) -> Option<MacAddress> {
    if frame.get(12..14)? != ether_type(address).to_be_bytes() {
        return None;
    }
    let holder = match address {
        IpAddr::V4(address) => find_arp_sender(frame, address)?,
        IpAddr::V6(address) => find_advertiser(frame, address)?,
    };
    MacAddress::try_from(holder).ok().filter(|holder| *holder != own_mac)
}

/// The MAC address of an ARP frame's sender, if the sender has this IP address.
fn find_arp_sender(frame: &[u8], address: Ipv4Addr) -> Option<&[u8]> {
    let sender_mac = frame.get(22..28)?;
    let sender_ip = frame.get(28..32)?;
    (sender_ip == address.octets()).then_some(sender_mac)
}

/// The MAC address in a neighbour advertisement for this IP address: that of its option, or else the frame's source.
fn find_advertiser(frame: &[u8], address: Ipv6Addr) -> Option<&[u8]> {
    let message = frame.get(ICMP_TYPE_OFFSET..)?;
    let target = message.get(8..24)?;
    if frame[NEXT_HEADER_OFFSET] != ICMPV6 || message[0] != ADVERTISEMENT || target != address.octets() {
        return None;
    }
    match message[24..].strip_prefix(&TARGET_MAC_OPTION) {
        Some(option_value) => option_value.get(..6),
        None => frame.get(6..12),
    }
}

/// Whether a frame is ARP, or a neighbour solicitation or advertisement with a source address (bytes 22..38). Only
/// these show that other machines are reachable: a hypervisor sends other ICMPv6 frames even if it forwards
/// nothing.
pub fn is_between_neighbours(frame: &[u8]) -> bool {
    if frame.get(12..14) == Some(&ARP.to_be_bytes()[..]) {
        return true;
    }
    matches!(frame.get(ICMP_TYPE_OFFSET), Some(&(SOLICITATION | ADVERTISEMENT))) && frame[22..38] != [0; 16]
}

pub fn format_mac(hardware: MacAddress) -> String {
    hardware.map(|byte| format!("{byte:02x}")).join(":")
}

fn build_ethernet_header(to: MacAddress, own_mac: MacAddress, kind: u16) -> Vec<u8> {
    [&to[..], &own_mac, &kind.to_be_bytes()].concat()
}

fn build_arp(own_mac: MacAddress, kind: u16, from: Ipv4Addr, to: MacAddress, target: Ipv4Addr) -> Vec<u8> {
    let mut frame = build_ethernet_header(BROADCAST, own_mac, ARP);
    // Ethernet and IPv4, with addresses of 6 and 4 bytes.
    frame.extend([0, 1, 8, 0, 6, 4]);
    frame.extend(kind.to_be_bytes());
    frame.extend(own_mac);
    frame.extend(from.octets());
    frame.extend(to);
    frame.extend(target.octets());
    frame
}

fn build_solicitation(own_mac: MacAddress, from: Ipv6Addr, target: Ipv6Addr, option: &[u8]) -> Vec<u8> {
    let no_flags = 0;
    build_ndp(own_mac, from, solicited_group(target), SOLICITATION, no_flags, target, option)
}

/// Builds an ICMPv6 neighbour discovery frame of this `kind` about `target`, for the multicast group `to`.
fn build_ndp(
    own_mac: MacAddress,
    from: Ipv6Addr,
    to: Ipv6Addr,
    kind: u8,
    flags: u32,
    target: Ipv6Addr,
    option: &[u8],
) -> Vec<u8> {
    let mut message = vec![kind, 0, 0, 0];
    message.extend(flags.to_be_bytes());
    message.extend(target.octets());
    message.extend(option);
    let length = message.len() as u32;
    let pseudo_header =
        [&from.octets()[..], &to.octets(), &length.to_be_bytes(), &[0, 0, 0, ICMPV6]].concat();
    let sum = checksum(pseudo_header.iter().chain(&message));
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    // A multicast group's MAC address is 33:33 and the last four bytes of its IP address.
    let [.., a, b, c, d] = to.octets();
    let mut frame = build_ethernet_header([0x33, 0x33, a, b, c, d], own_mac, IPV6);
    // IP version 6, without a traffic class or a flow label.
    frame.extend([0x60, 0, 0, 0]);
    frame.extend((length as u16).to_be_bytes());
    // The hop limit must be 255, or receivers take the packet for one from another network and drop it.
    frame.extend([ICMPV6, 255]);
    frame.extend(from.octets());
    frame.extend(to.octets());
    frame.extend(message);
    frame
}

/// The internet's checksum (RFC 1071) of an even number of bytes.
fn checksum<'a>(bytes: impl Iterator<Item = &'a u8>) -> u16 {
    let bytes: Vec<u8> = bytes.copied().collect();
    let mut sum: u32 = bytes.chunks(2).map(|two| u32::from(two[0]) << 8 | u32::from(two[1])).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: MacAddress = [2, 0, 0, 0, 0, 1];
    const OTHER: MacAddress = [2, 0, 0, 0, 0, 2];

    #[test]
    fn frames_are_those_that_other_programs_read() {
        let four: IpAddr = "10.0.1.100".parse().unwrap();
        let probe = hex::encode(build_probe(OWN, four));
        assert_eq!(
            probe,
            "ffffffffffff02000000000108060001080006040001020000000001000000000000000000000a000164"
        );
        let [request, reply] = build_announcement(OWN, four).try_into().unwrap();
        assert_eq!(request.len(), 42);
        assert_eq!((&request[28..32], &request[38..42]), (&[10, 0, 1, 100][..], &[10, 0, 1, 100][..]));
        assert_eq!((request[21], reply[21]), (1, 2));
        // The checksum over a whole message, including its checksum field, is zero.
        let six: IpAddr = "fd00::1:64".parse().unwrap();
        for frame in [build_probe(OWN, six), build_announcement(OWN, six).remove(0)] {
            let length = [0, 0, frame[18], frame[19], 0, 0, 0, ICMPV6];
            assert_eq!(checksum(frame[22..54].iter().chain(&length).chain(&frame[54..])), 0);
            assert_eq!(usize::from(frame[19]), frame.len() - 54);
        }
        assert_eq!(build_probe(OWN, six)[..6], [0x33, 0x33, 0xff, 1, 0, 0x64]);
        assert_eq!(format_mac(OWN), "02:00:00:00:00:01");
    }

    #[test]
    fn an_answer_of_a_switch_names_the_card_in_its_cache() {
        for text in ["10.0.1.100", "fd00::1:64"] {
            let address: IpAddr = text.parse().unwrap();
            let mut frame = build_announcement(OTHER, address).remove(0);
            frame[6..12].fill(4);

            assert_eq!(parse_holder_mac(&frame, OWN, address), Some(OTHER), "{text}");
        }
    }

    #[test]
    fn another_machine_that_has_the_address_is_recognised_and_nothing_else_is() {
        for text in ["10.0.1.100", "fd00::1:64"] {
            let address: IpAddr = text.parse().unwrap();
            for frame in build_announcement(OTHER, address) {
                assert_eq!(parse_holder_mac(&frame, OWN, address), Some(OTHER), "{text}");
                assert_eq!(parse_holder_mac(&frame, OTHER, address), None, "its own");
                for end in 0..frame.len().min(42) {
                    let _ = parse_holder_mac(&frame[..end], OWN, address);
                }
            }
            assert_eq!(parse_holder_mac(&build_probe(OTHER, address), OWN, address), None, "it asks, too");
        }
        let other = build_announcement(OTHER, "10.0.1.101".parse().unwrap());
        assert_eq!(parse_holder_mac(&other[0], OWN, "10.0.1.100".parse().unwrap()), None);
    }
}
