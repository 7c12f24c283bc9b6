//! Parses the listening sockets in `/proc/net` and the name servers in resolv.conf, and judges whether pods can
//! use those name servers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::anyhow;
use muster_core::profile::Protocol;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    pub protocol: Protocol,
    pub address: IpAddr,
    pub port: u16,
    /// Inode of the socket, by which its process can be found.
    pub inode: u64,
    /// Name of the process, once it has been found.
    pub owner: Option<String>,
}

/// Parses the listening sockets in `/proc/net/{tcp,tcp6,udp,udp6}`: listening TCP, unconnected UDP.
pub fn parse_sockets(text: &str, protocol: Protocol) -> anyhow::Result<Vec<Listener>> {
    // The kernel's socket states in hexadecimal: 0A is LISTEN, and 07 is CLOSE (unconnected).
    let wanted_state = match protocol {
        Protocol::Tcp => "0A",
        Protocol::Udp => "07",
    };
    let mut listeners = Vec::new();
    for line in text.lines().skip(1).filter(|line| !line.trim().is_empty()) {
        let bad = || anyhow!("not a line of /proc/net/{{tcp,udp}}: {line:?}");
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (Some(local), Some(state)) = (fields.get(1), fields.get(3)) else { return Err(bad()) };
        if *state != wanted_state {
            continue;
        }
        let (address, port) = local.split_once(':').ok_or_else(bad)?;
        listeners.push(Listener {
            protocol,
            address: parse_address(address).ok_or_else(bad)?,
            port: u16::from_str_radix(port, 16).map_err(|_| bad())?,
            inode: fields.get(9).and_then(|inode| inode.parse().ok()).unwrap_or(0),
            owner: None,
        });
    }
    Ok(listeners)
}

/// An address as the kernel prints it: 32-bit words in the machine's own byte order.
fn parse_address(hex: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(hex.get(at * 8..at * 8 + 8)?, 16).ok()?.to_ne_bytes());
    match hex.len() {
        8 => Some(IpAddr::V4(Ipv4Addr::from(word(0)?))),
        32 => {
            let mut octets = [0_u8; 16];
            for at in 0..4 {
                octets[at * 4..at * 4 + 4].copy_from_slice(&word(at)?);
            }
            Some(IpAddr::V6(Ipv6Addr::from(octets)))
        }
        _ => None,
    }
}

pub fn parse_name_servers(text: &str) -> Vec<String> {
    text.lines()
        .filter_map(|line| {
            let mut fields = line.split_whitespace();
            if fields.next() == Some("nameserver") { fields.next() } else { None }
        })
        .map(ToOwned::to_owned)
        .collect()
}

/// The name server of several clouds, at the address of their metadata service.
const CLOUD_RESOLVER: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);

/// Whether pods can use all name servers of a resolver file. k3s gives CoreDNS the first file for which this
/// holds.
pub fn all_usable_by_pods(servers: &[String], accepts_cloud_resolver: bool) -> bool {
    !servers.is_empty() && servers.iter().all(|server| is_usable_by_pods(server, accepts_cloud_resolver))
}

/// Whether a pod could use this name server. By k3s's own rule it must not be loopback, link-local, multicast or
/// unspecified. `accepts_cloud_resolver` says that k3s accepts 169.254.169.254, as it does from v1.33.4 on.
pub fn is_usable_by_pods(server: &str, accepts_cloud_resolver: bool) -> bool {
    match server.split('%').next().unwrap_or_default().parse::<IpAddr>() {
        Ok(IpAddr::V4(CLOUD_RESOLVER)) => accepts_cloud_resolver,
        Ok(IpAddr::V4(v4)) => {
            !(v4.is_loopback() || v4.is_link_local() || v4.is_multicast() || v4.is_unspecified())
        }
        Ok(IpAddr::V6(v6)) => {
            !(v6.is_loopback() || v6.is_unicast_link_local() || v6.is_multicast() || v6.is_unspecified())
        }
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waiting_sockets_count() {
        let text = include_str!("../../../testdata/host/proc-net-tcp.debian-12.by-hand.txt");
        let seen: Vec<_> = parse_sockets(text, Protocol::Tcp)
            .unwrap()
            .into_iter()
            .map(|listener| (listener.address.to_string(), listener.port, listener.inode))
            .collect();
        assert_eq!(seen, [("0.0.0.0".to_owned(), 22, 639), ("127.0.0.1".to_owned(), 6443, 20_817)]);
        let text = include_str!("../../../testdata/host/proc-net-tcp6.debian-12.by-hand.txt");
        let seen = parse_sockets(text, Protocol::Tcp).unwrap();
        assert_eq!((seen[0].address.to_string(), seen[0].port), ("::1".to_owned(), 2379));
        assert!(parse_sockets("head\nx y z 0A\n", Protocol::Tcp).is_err());
    }

    #[test]
    fn a_stub_resolver_is_not_for_pods() {
        assert_eq!(
            parse_name_servers("# nameserver 1.1.1.1\nnameserver 127.0.0.53\noptions edns0\n"),
            ["127.0.0.53"]
        );
        for (server, good) in [
            ("127.0.0.53", false),
            ("169.254.1.1", false),
            ("10.0.0.2", true),
            ("fe80::1%eth0", false),
            ("::1", false),
            ("2001:db8::1", true),
            ("x", false),
        ] {
            assert_eq!(is_usable_by_pods(server, true), good, "{server}");
        }
        assert!(is_usable_by_pods("169.254.169.254", true) && !is_usable_by_pods("169.254.169.254", false));
    }
}
