//! Reads from the kernel's forwarding database the nodes to which flannel sends VXLAN packets. This lists every
//! node even on a worker, where gossip does not.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_DUMP, NlasIterator, parse_ip};
use nix::net::if_::if_nametoindex;

use super::netlink::send_request;

const DEVICES: [&str; 2] = ["flannel.1", "flannel-v6.1"];
/// The size of the kernel's `ndmsg`, and the place of its interface index.
const HEADER_BYTES: usize = 12;
const INTERFACE_INDEX: std::ops::Range<usize> = 4..8;
const NDA_DST: u16 = 1;

/// Empty until k3s has started.
pub fn list_peers() -> io::Result<Vec<IpAddr>> {
    let mut device_indices = Vec::new();
    for name in DEVICES {
        match if_nametoindex(name) {
            Ok(index) => device_indices.push(index.to_ne_bytes()),
            Err(nix::errno::Errno::ENODEV) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if device_indices.is_empty() {
        return Ok(Vec::new());
    }

    let mut request = vec![0; HEADER_BYTES];
    request[0] = libc::AF_BRIDGE as u8;
    let mut peers = Vec::new();
    for entry in send_request(libc::RTM_GETNEIGH, NLM_F_DUMP, request)? {
        if entry.len() < HEADER_BYTES || !device_indices.iter().any(|index| entry[INTERFACE_INDEX] == *index)
        {
            continue;
        }
        let destination =
            NlasIterator::new(&entry[HEADER_BYTES..]).flatten().find(|attribute| attribute.kind() == NDA_DST);
        peers.extend(destination.and_then(|attribute| parse_ip(attribute.value()).ok()));
    }
    Ok(peers)
}
