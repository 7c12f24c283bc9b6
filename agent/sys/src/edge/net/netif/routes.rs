//! Parses the kernel's routing tables, as `/proc/net` prints them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

const RTF_UP: u32 = 0x1;
const RTF_REJECT: u32 = 0x200;
const RTF_ADDRCONF: u32 = 0x4_0000;

/// A route that carries packets. Unreachable, prohibit and blackhole routes are left out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub interface: String,
    pub destination: IpNet,
    /// The next hop; `None` for a directly connected network.
    pub gateway: Option<IpAddr>,
    pub metric: u32,
    /// Whether the kernel learned it from a router advertisement.
    pub advertised: bool,
}

impl Route {
    pub fn is_default(&self) -> bool {
        self.destination.prefix_len() == 0
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a line of {0}: {1:?}")]
pub struct MalformedRoute(&'static str, String);

/// The routing table of one address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteTable {
    V4,
    V6,
}

impl RouteTable {
    pub fn path(self) -> &'static str {
        match self {
            Self::V4 => "/proc/net/route",
            Self::V6 => "/proc/net/ipv6_route",
        }
    }

    /// The routes in the text of [`Self::path`].
    pub fn parse(self, text: &str) -> Result<Vec<Route>, MalformedRoute> {
        let mut routes = Vec::new();
        let header_lines = if self == Self::V4 { 1 } else { 0 };
        for line in text.lines().skip(header_lines).filter(|line| !line.trim().is_empty()) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let parsed = match self {
                Self::V4 => parse_v4(&fields),
                Self::V6 => parse_v6(&fields),
            };
            let (route, flags) = parsed.ok_or_else(|| MalformedRoute(self.path(), line.to_owned()))?;
            // A blackhole route has no flag of its own, only this name for its interface.
            let blackhole_interface = if self == Self::V4 { "*" } else { "lo" };
            let is_usable = flags & RTF_UP != 0 && flags & RTF_REJECT == 0;
            if is_usable && route.interface != blackhole_interface {
                routes.push(route);
            }
        }
        Ok(routes)
    }
}

/// The interface of the default route with the lowest metric. Among equals the first counts, as in the
/// kernel.
pub fn default_interface(routes: &[Route]) -> Option<&str> {
    let best = routes.iter().filter(|route| route.is_default()).min_by_key(|route| route.metric)?;
    Some(&best.interface)
}

/// Parses one line into its route and its `RTF_*` flags.
fn parse_v4(fields: &[&str]) -> Option<(Route, u32)> {
    let [interface, destination, gateway, flags, _references, _uses, metric, mask, ..] = fields else {
        return None;
    };
    // The kernel prints these addresses in the machine's byte order.
    let address =
        |hex: &str| Some(IpAddr::V4(Ipv4Addr::from(u32::from_str_radix(hex, 16).ok()?.to_ne_bytes())));
    let route = Route {
        interface: (*interface).to_owned(),
        destination: IpNet::with_netmask(address(destination)?, address(mask)?).ok()?,
        gateway: Some(address(gateway)?).filter(|gateway| !gateway.is_unspecified()),
        // Older kernels print the largest metrics as negative numbers.
        metric: metric.parse().or_else(|_| metric.parse().map(i32::cast_unsigned)).ok()?,
        advertised: false,
    };
    Some((route, u32::from_str_radix(flags, 16).ok()?))
}

fn parse_v6(fields: &[&str]) -> Option<(Route, u32)> {
    let [destination, prefix, _src, _src_prefix, gateway, metric, _refs, _uses, flags, interface @ ..] =
        fields
    else {
        return None;
    };
    let address = |hex: &str| Some(IpAddr::V6(Ipv6Addr::from(u128::from_str_radix(hex, 16).ok()?)));
    let flags = u32::from_str_radix(flags, 16).ok()?;
    let route = Route {
        // The column is empty for a route without a device.
        interface: interface.first().map_or("lo", |name| *name).to_owned(),
        destination: IpNet::new(address(destination)?, u8::from_str_radix(prefix, 16).ok()?).ok()?,
        gateway: Some(address(gateway)?).filter(|gateway| !gateway.is_unspecified()),
        metric: u32::from_str_radix(metric, 16).ok()?,
        advertised: flags & RTF_ADDRCONF != 0,
    };
    Some((route, flags))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn default_of(lines: &str) -> Option<String> {
        default_interface(&RouteTable::V4.parse(&format!("Iface\n{lines}")).unwrap()).map(ToOwned::to_owned)
    }

    #[test]
    fn a_default_route_that_carries_nothing_does_not_count() {
        let unreachable = "* 00000000 00000000 0201 0 0 0 00000000 0 0 0\n";
        let blackhole = "* 00000000 00000000 0001 0 0 0 00000000 0 0 0\n";
        let real = "eth0 00000000 0101A8C0 0003 0 0 100 00000000 0 0 0\n";
        for dead in [unreachable, blackhole] {
            assert_eq!(default_of(dead), None);
            assert_eq!(default_of(&format!("{dead}{real}")).as_deref(), Some("eth0"));
        }
    }

    #[test]
    fn the_default_route_with_the_lowest_metric_wins() {
        let lines = "eth2 00000000 0101A8C0 0003 0 0 -16777216 00000000 0 0 0\n\
                     eth1 00000000 0101A8C0 0003 0 0 200 00000000 0 0 0\n\
                     eth0 00000000 FE4D0A0A 0003 0 0 100 00000000 0 0 0\n\
                     eth3 00000A0A 00000000 0001 0 0 0 00FFFFFF 0 0 0\n";
        assert_eq!(default_of(lines).as_deref(), Some("eth0"));
    }

    #[test]
    fn ipv4_routes_have_their_network_and_gateway() {
        let text = include_str!("../../../../../testdata/host/proc-net-route.debian-12.txt");
        let routes = RouteTable::V4.parse(text).unwrap();
        assert_eq!(routes[0].gateway, "192.0.2.1".parse().ok());
        assert_eq!((routes[1].destination.to_string(), routes[1].gateway), ("192.0.2.0/24".into(), None));
    }

    #[test]
    fn the_ipv6_reject_route_does_not_count() {
        let text = include_str!("../../../../../testdata/host/proc-net-ipv6_route.debian-12.txt");
        assert_eq!(default_interface(&RouteTable::V6.parse(text).unwrap()), Some("eth0"));
        assert_eq!(RouteTable::V6.parse(text.lines().last().unwrap()), Ok(vec![]));
    }

    #[test]
    fn an_advertised_route_is_marked() {
        let advertised = |text: &str| {
            RouteTable::V6.parse(text).unwrap().iter().any(|route| route.is_default() && route.advertised)
        };
        assert!(advertised(include_str!("../../../../../testdata/host/proc-net-ipv6_route.ra.by-hand.txt")));
        assert!(!advertised(include_str!("../../../../../testdata/host/proc-net-ipv6_route.debian-12.txt")));
    }

    #[test]
    fn a_malformed_line_is_an_error() {
        assert!(RouteTable::V4.parse("Iface\nnonsense\n").is_err());
        assert!(RouteTable::V6.parse("nonsense\n").is_err());
    }
}
