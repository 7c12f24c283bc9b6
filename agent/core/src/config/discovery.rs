//! Settings for peer discovery. Seeds are configured peer addresses, and a sweep probes every address of a
//! network.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

pub use super::cidr::Cidr;

/// Where to look for peers in addition to the seeds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiscoverySettings {
    pub dns: Option<DnsSettings>,
    pub sweep: Option<SweepSettings>,
    pub mdns: bool,
    pub exec: Option<ExecSettings>,
    pub file: Option<PathBuf>,
    pub clouds: Vec<CloudSettings>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsSettings {
    /// Names; those that begin with `_` are looked up as SRV.
    pub names: Vec<String>,
    /// Name servers to use instead of the machine's own.
    pub servers: Vec<SocketAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SweepNetwork {
    /// The network of this node's address.
    Local,
    /// The default: `Local`, unless that address is public, because providers suspend machines that scan their
    /// neighbours.
    LocalIfPrivate,
    Explicit(Cidr),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SweepSettings {
    pub networks: Vec<SweepNetwork>,
    /// Probes per second.
    pub rate: u32,
}

/// A program that prints addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecSettings {
    pub command: Vec<String>,
    pub timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloudKind {
    Aws,
    Gcp,
    Azure,
    Hetzner,
    OpenStack,
    DigitalOcean,
}

/// How long the kubelet may delay a shutdown on Google Cloud. It is short because the machine can leave the cluster
/// only afterwards, and Google cuts the power about 90 s after the shutdown began.
pub const GCP_KUBELET_GRACE: Duration = Duration::from_secs(30);

impl CloudKind {
    pub fn config_name(self) -> &'static str {
        match self {
            CloudKind::Aws => "aws",
            CloudKind::Gcp => "gcp",
            CloudKind::Azure => "azure",
            CloudKind::Hetzner => "hetzner",
            CloudKind::OpenStack => "openstack",
            CloudKind::DigitalOcean => "digitalocean",
        }
    }
}

/// Which machines to request from a cloud API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstanceFilter {
    /// No peers: only the metadata service, for the zone and termination notices.
    Metadata,
    /// The machines of this machine's scaling group.
    Group,
    /// The machines with this tag or label, and with this value where the cloud has values.
    Tag(String, Option<String>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloudSettings {
    pub kind: CloudKind,
    pub find: InstanceFilter,
    /// Base URL of the API instead of the cloud's own.
    pub endpoint: Option<String>,
    /// Base URL of the metadata service instead of the usual one.
    pub metadata: Option<String>,
    /// Region, if the machine does not provide it.
    pub region: Option<String>,
    /// File with the API's token or secret.
    pub token_file: Option<PathBuf>,
    /// Name of the credential (OpenStack).
    pub credential: Option<String>,
}

impl CloudSettings {
    /// Whether machines record their instance IDs, and ask this cloud about those of others.
    pub fn looks_up_instances(&self) -> bool {
        self.find != InstanceFilter::Metadata
            && matches!(self.kind, CloudKind::Aws | CloudKind::Gcp | CloudKind::Azure)
    }
}

impl DiscoverySettings {
    pub fn has_any_source(&self) -> bool {
        let asks_cloud = self.clouds.iter().any(|cloud| cloud.find != InstanceFilter::Metadata);
        let has_other_source = Self { clouds: Vec::new(), ..self.clone() } != Self::default();
        asks_cloud || has_other_source
    }
}

/// Whether the address is on the public internet. 100.64.0.0/10, which VPNs and carrier-grade NAT use, is not.
pub fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => {
            let is_shared = Cidr::around([100, 64, 0, 0].into(), 10).contains(ip);
            !(v4.is_private() || is_shared || v4.is_link_local() || v4.is_loopback())
        }
        IpAddr::V6(v6) => !(v6.is_unique_local() || v6.is_unicast_link_local() || v6.is_loopback()),
    }
}

impl Cidr {
    /// The number of host addresses in the network; zero for IPv6.
    pub fn host_count(self) -> u64 {
        match (self.first(), self.prefix()) {
            (IpAddr::V6(_), _) => 0,
            (IpAddr::V4(_), prefix @ 31..) => 1 << (32 - prefix),
            (IpAddr::V4(_), prefix) => (1 << (32 - prefix)) - 2,
        }
    }

    /// The host address at this index, counted from 0.
    pub fn host(self, index: u64) -> Option<Ipv4Addr> {
        let IpAddr::V4(first) = self.first() else { return None };
        // The first and the last address belong to no host, unless the network has no others.
        let offset = index + u64::from(self.prefix() < 31);
        Some(Ipv4Addr::from(u32::from(first).checked_add(u32::try_from(offset).ok()?)?))
    }

    /// Why the network cannot be swept, if it cannot.
    pub fn find_sweep_obstacle(self) -> Option<&'static str> {
        match self.first() {
            IpAddr::V6(_) => {
                Some("an IPv6 network has too many addresses: there the sweep asks the link by multicast")
            }
            IpAddr::V4(ip) if ip.is_multicast() || ip.is_loopback() => {
                Some("no machine of a cluster has such an address")
            }
            IpAddr::V4(_) if self.prefix() < 16 => {
                Some("it is larger than /16; name the parts that machines are in")
            }
            IpAddr::V4(_) if self.prefix() == 32 => {
                Some("it is one address alone; name the networks that machines are in")
            }
            IpAddr::V4(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_networks_machines_are_counted_and_named() {
        let network = |ip: &str, prefix| Cidr::around(ip.parse().unwrap(), prefix);
        let small = network("10.0.0.77", 29);
        assert_eq!((small.to_string(), small.host_count()), ("10.0.0.72/29".to_owned(), 6));
        assert_eq!(small.host(0).unwrap().to_string(), "10.0.0.73");
        assert_eq!(small.host(5).unwrap().to_string(), "10.0.0.78");
        assert_eq!(
            (network("10.0.0.1", 31).host_count(), network("10.0.0.1", 31).host(0).unwrap().to_string()),
            (2, "10.0.0.0".to_owned())
        );
        assert_eq!(network("10.0.0.1", 16).host_count(), 65_534);
        assert_eq!(network("fd00::1", 64).host_count(), 0);
        for (ip, prefix, fits) in [
            ("10.0.0.1", 16, true),
            ("10.0.0.1", 15, false),
            ("10.0.0.1", 8, false),
            ("10.0.0.1", 32, false),
            ("fd00::1", 64, false),
            ("10.0.0.1", 31, true),
        ] {
            assert_eq!(network(ip, prefix).find_sweep_obstacle().is_none(), fits, "{ip}/{prefix}");
        }
    }
}
