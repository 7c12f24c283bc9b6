//! IP networks.

use std::net::IpAddr;

use ipnet::IpNet;

/// A network: its first address and a prefix length of at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cidr(IpNet);

impl Cidr {
    /// The network that contains an address given with a prefix length.
    pub fn containing(text: &str) -> Option<Self> {
        let (ip, prefix) = text.split_once('/')?;
        let ip: IpAddr = ip.parse().ok()?;
        let bits = if ip.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.parse().ok().filter(|prefix| (1..=bits).contains(prefix))?;
        Some(Self::around(ip, prefix))
    }

    /// The network with this prefix length that contains `ip`. A prefix that is too long gives the address alone.
    pub fn around(ip: IpAddr, prefix: u8) -> Self {
        Self(IpNet::new(ip, prefix.max(1)).unwrap_or(ip.into()).trunc())
    }

    pub fn first(self) -> IpAddr {
        self.0.addr()
    }

    pub fn prefix(self) -> u8 {
        self.0.prefix_len()
    }

    pub fn contains(self, ip: IpAddr) -> bool {
        self.0.contains(&ip)
    }

    pub fn is_ipv4(self) -> bool {
        self.first().is_ipv4()
    }

    pub fn overlaps(self, other: Cidr) -> bool {
        self.0.contains(&other.0) || other.0.contains(&self.0)
    }
}

impl std::fmt::Display for Cidr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
