//! Warns if the floating address (virtual IP) is in none of this machine's networks. A server can hold such an
//! address, but no client finds it.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::config::discovery::Cidr;
use muster_core::types::{Instant, Rule, Why, server_url};
use muster_sys::edge::net::netif::{self, Address};

/// The check repeats, because interfaces may come up after Muster has started.
const CHECK_INTERVAL: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(super) struct NetworkCheck {
    next_check_at: Instant,
    fault: Option<Why>,
}

impl NetworkCheck {
    /// Repeats the check if it is due, and returns the latest check's warning.
    pub(super) fn check_if_due(&mut self, now: Instant, settings: &Settings, node: IpAddr) -> Option<&Why> {
        let floating = settings.floating_address?;
        // An operator who lists the address in `api.addresses` confirms that it is routed here. The first entry is
        // skipped, because it is always the floating address.
        if settings.api_addresses.iter().skip(1).any(|url| *url == server_url(floating)) {
            return None;
        }

        if now >= self.next_check_at {
            self.next_check_at = now + CHECK_INTERVAL;
            let network =
                netif::addresses().ok().and_then(|all| find_network_to_suggest(floating, node, &all));
            self.fault = network.map(|network| {
                Why::new(
                    Rule::FloatingAddressOutside,
                    format!(
                        "the floating address {floating} is outside this machine's networks, so clients do \
                         not reach it"
                    ),
                    format!(
                        "choose a free address in {network}: muster config set api.floating-address ADDRESS. \
                         If your router does deliver it here, add {} to api.addresses",
                        server_url(floating)
                    ),
                )
            });
        }
        self.fault.as_ref()
    }
}

/// The node's network, if the floating address is known to be outside all networks of this machine.
fn find_network_to_suggest(floating: IpAddr, node: IpAddr, all: &[Address]) -> Option<Cidr> {
    let is_link_local = |ip: IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let comparable_addresses = || {
        all.iter().filter(|address| {
            address.ip != floating && address.ip.is_ipv4() == floating.is_ipv4() && !is_link_local(address.ip)
        })
    };
    if comparable_addresses().any(|address| netif::is_in_network(floating, address.ip, address.prefix)) {
        return None;
    }

    let interface = &all.iter().find(|address| address.ip == node)?.interface;
    let node_addresses: Vec<&Address> =
        comparable_addresses().filter(|address| address.interface == *interface).collect();
    // An address with a full-length prefix, as DHCPv6 gives, leaves the network unknown, so nothing is reported.
    let full_length = if floating.is_ipv4() { 32 } else { 128 };
    if node_addresses.iter().any(|address| address.prefix >= full_length) {
        return None;
    }
    let first = node_addresses.first()?;
    Some(Cidr::around(first.ip, first.prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_is_known_to_be_outside_is_reported() {
        let all = [
            ("eth0", "10.77.0.1", 24),
            ("eth0", "10.78.0.100", 32),
            ("eth0", "fd00::1", 128),
            ("eth1", "192.168.1.1", 24),
            ("flannel.1", "10.42.0.0", 32),
        ]
        .map(|(interface, ip, prefix)| Address {
            interface: interface.to_owned(),
            ip: ip.parse().unwrap(),
            prefix,
        });

        for (floating, expected) in [
            ("10.78.0.100", Some("10.77.0.0/24")),
            ("10.77.0.100", None),
            ("192.168.1.100", None),
            ("fd00::100", None),
        ] {
            let network = find_network_to_suggest(floating.parse().unwrap(), all[0].ip, &all);
            assert_eq!(network.map(|network| network.to_string()).as_deref(), expected, "{floating}");
        }
    }

    #[test]
    fn the_check_repeats_every_eight_seconds_unless_the_operator_has_confirmed_the_address() {
        let (floating, node) = ([192, 0, 2, 77].into(), [127, 0, 0, 1].into());
        let mut settings = muster_core::config::testing::settings(&[]);
        (settings.floating_address, settings.api_addresses) = (Some(floating), vec![server_url(floating)]);
        let old = Why::new(Rule::FloatingAddressOutside, "an earlier result", "");
        let mut check = NetworkCheck::default();
        for (second, is_checked) in [(100, true), (107, false), (108, true)] {
            check.fault = Some(old.clone());
            assert_eq!(
                check.check_if_due(Instant::from_secs(second), &settings, node) != Some(&old),
                is_checked
            );
        }

        check.fault = Some(old);
        settings.api_addresses.push(server_url(floating));
        assert_eq!(check.check_if_due(Instant::from_secs(109), &settings, node), None);
    }
}
