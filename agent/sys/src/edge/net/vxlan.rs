//! The nodes that flannel sends VXLAN packets to. Unlike gossip, this names every node, also on a worker.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_DUMP, NlasIterator, parse_ip};
use nix::net::if_::if_nametoindex;

use super::netlink::ask;

const DEVICES: [&str; 2] = ["flannel.1", "flannel-v6.1"];
/// The size of the kernel's `ndmsg`, and the place of its interface index.
const HEADER: usize = 12;
const INDEX: std::ops::Range<usize> = 4..8;
const NDA_DST: u16 = 1;

/// Empty until k3s has started.
pub fn list_peers() -> io::Result<Vec<IpAddr>> {
    let mut devices = Vec::new();
    for name in DEVICES {
        match if_nametoindex(name) {
            Ok(index) => devices.push(index.to_ne_bytes()),
            Err(nix::errno::Errno::ENODEV) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if devices.is_empty() {
        return Ok(Vec::new());
    }

    let mut request = vec![0; HEADER];
    request[0] = libc::AF_BRIDGE as u8;
    let mut peers = Vec::new();
    for entry in ask(libc::RTM_GETNEIGH, NLM_F_DUMP, request)? {
        if entry.len() < HEADER || !devices.iter().any(|index| entry[INDEX] == *index) {
            continue;
        }
        let destination = NlasIterator::new(&entry[HEADER..]).flatten().find(|one| one.kind() == NDA_DST);
        peers.extend(destination.and_then(|one| parse_ip(one.value()).ok()));
    }
    Ok(peers)
}
