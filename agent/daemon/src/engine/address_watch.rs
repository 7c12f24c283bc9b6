//! Notices that this machine's address has changed while Muster runs, as with a new DHCP lease. Gossip, the
//! floating address and k3s's configuration all depend on it, so Muster restarts, and then handles the new address.
//!
//! **A member adopts a new address only if it replaces the old one on the same interface.** A server whose address
//! changes gives up its etcd member, and an unplugged cable or a restarted VPN must not cause that.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::ledger::Record;
use muster_core::types::{Instant, Rule, Why};
use muster_sys::edge::net::netif::{self, Address, Choice};

use super::node::Node;
use super::start::address::{Interfaces, choose_address};

const INTERVAL: Duration = Duration::from_secs(2);
/// How long a change must last to count, because a restarting network manager removes the address for seconds.
const SETTLE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct AddressWatch {
    /// The node's address as it was first seen, with its interface and prefix.
    original: Option<Address>,
    checked_at: Instant,
    /// The change at the last check, and since when it has been there.
    change: Option<(Change, Instant)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// The machine has a usable address, which Muster would pick up after a restart.
    Replaced,
    /// This address has disappeared, and no other replaces it.
    Gone(IpAddr),
}

impl AddressWatch {
    pub(super) fn needs_restart(&self) -> bool {
        self.settled_change() == Some(Change::Replaced)
    }

    pub(super) fn fault(&self) -> Option<Why> {
        let Change::Gone(address) = self.settled_change()? else { return None };
        let interface = &self.original.as_ref()?.interface;
        Some(Why::new(
            Rule::NoNodeAddress,
            format!("this machine has lost its address {address} on {interface}"),
            "check the cable and the DHCP server, and give it that address back. To use another \
             one, change or delete node-ip if it is set, and restart Muster",
        ))
    }

    fn settled_change(&self) -> Option<Change> {
        let (change, since) = self.change?;
        (self.checked_at >= since + SETTLE_PERIOD).then_some(change)
    }

    fn record(&mut self, change: Option<Change>) {
        if self.change.map(|(last, _)| last) != change {
            self.change = change.map(|change| (change, self.checked_at));
        }
    }

    pub(super) fn check(&mut self, now: Instant, node: &Node, settings: &Settings) {
        if self.original.is_some() && now < self.checked_at + INTERVAL {
            return;
        }
        let Ok(all) = netif::addresses() else { return };
        self.checked_at = now;
        let Some(original) = &self.original else {
            self.original = all.into_iter().find(|address| address.ip == node.address);
            return;
        };

        let choose = || choose_address(settings, &node.peers, Interfaces::Settled).ok();
        let change = find_change(original, node.second, &all, choose);
        self.record(change);
    }
}

/// Whether Muster must restart with another address, as when a private network or a VPN comes up late.
/// A machine that is in a cluster, or is creating one, keeps its address for as long as it has it.
pub(super) fn has_better_address(node: &Node, settings: &Settings, record: &Record) -> bool {
    record.is_new()
        && choose_address(settings, &node.peers, Interfaces::Settled)
            .is_ok_and(|choice| (choice.ip, choice.second) != (node.address, node.second))
}

/// Compares the node's `original` and `second` (dual-stack) address with `all` current addresses. `choose`
/// returns the address that Muster would choose after a restart.
fn find_change(
    original: &Address,
    second: Option<IpAddr>,
    all: &[Address],
    choose: impl FnOnce() -> Option<Choice>,
) -> Option<Change> {
    let find = |ip: IpAddr| all.iter().find(|address| address.ip == ip);
    let gone = [Some(original.ip), second].into_iter().flatten().find(|ip| find(*ip).is_none());
    if gone.is_none() && all.contains(original) {
        return None;
    }

    // If Muster would choose the same IP again, then its interface, its prefix or the second address has changed.
    let chosen = choose().and_then(|choice| find(choice.ip));
    if chosen.is_some_and(|chosen| chosen.ip == original.ip || is_successor(chosen, original)) {
        return Some(Change::Replaced);
    }
    gone.map(Change::Gone)
}

/// Whether `new` replaces `old`. A DHCP client's link-local fallback and another program's virtual IP do not.
fn is_successor(new: &Address, old: &Address) -> bool {
    let is_link_local = matches!(new.ip, IpAddr::V4(ip) if ip.is_link_local());
    let is_virtual = netif::has_no_network(new) && !netif::has_no_network(old);

    new.interface == old.interface && new.ip.is_ipv4() == old.ip.is_ipv4() && !is_link_local && !is_virtual
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::net::netif::{AddressFacts, AddressSettings};

    use super::*;

    fn parse(text: &str) -> Address {
        let (interface, network) = text.split_once(' ').unwrap();
        let (ip, prefix) = network.split_once('/').unwrap();
        Address { interface: interface.to_owned(), ip: ip.parse().unwrap(), prefix: prefix.parse().unwrap() }
    }

    /// The change for a member that began with 10.0.0.1 on eth0. The default route uses the first interface.
    fn find_change_with(addresses: &[&str], configured: &[IpAddr]) -> Option<Change> {
        let original = parse("eth0 10.0.0.1/24");
        let all: Vec<Address> = addresses.iter().map(|text| parse(text)).collect();
        let route = all.first().map(|address| address.interface.as_str());
        let facts = AddressFacts { addresses: &all, route, toward_peers: &[] };
        let kept = [original.ip];
        let settings = AddressSettings { ips: configured, used_by_k3s: &kept, ..AddressSettings::default() };

        find_change(&original, None, &all, || netif::choose(facts, settings).ok())
    }

    #[test]
    fn a_member_follows_only_a_successor_on_its_interface() {
        let own = IpAddr::from([10, 0, 0, 1]);
        let (replaced, gone) = (Some(Change::Replaced), Some(Change::Gone(own)));
        for (what, addresses, change) in [
            ("a further address", &["eth0 10.0.0.9/24", "eth0 10.0.0.1/24"][..], None),
            ("a new lease", &["eth0 10.0.0.11/24"], replaced),
            ("another subnet", &["eth0 192.168.1.5/24"], replaced),
            ("moved to a bond", &["bond0 10.0.0.1/24"], replaced),
            ("a wider prefix", &["eth0 10.0.0.1/16"], replaced),
            ("no lease", &[], gone),
            ("only another interface", &["eth1 10.1.0.1/24"], gone),
            ("only the other family", &["eth0 fd00::1/64"], gone),
            ("a link-local fallback", &["eth0 169.254.3.4/16"], gone),
            ("only a virtual IP", &["eth0 10.0.0.100/32"], gone),
        ] {
            assert_eq!(find_change_with(addresses, &[]), change, "{what}");
        }
        assert_eq!(find_change_with(&["eth0 10.0.0.11/24"], &[own]), gone, "node-ip names the old one");
    }

    #[test]
    fn a_change_counts_only_once_it_has_lasted() {
        let mut watch = AddressWatch::default();
        let mut restarts_at = |second, change| {
            watch.checked_at = Instant::from_secs(second);
            watch.record(change);
            watch.needs_restart()
        };

        assert!(!restarts_at(100, Some(Change::Replaced)));
        assert!(!restarts_at(104, None));
        assert!(!restarts_at(110, Some(Change::Replaced)));
        assert!(restarts_at(120, Some(Change::Replaced)));
    }

    #[test]
    fn an_address_that_stays_away_is_reported_and_restarts_nothing() {
        let original = parse("eth0 10.0.0.1/24");
        let gone = Some(Change::Gone(original.ip));
        let mut watch = AddressWatch { original: Some(original), ..AddressWatch::default() };
        watch.record(gone);
        assert_eq!(watch.fault(), None);

        watch.checked_at += SETTLE_PERIOD;
        assert_eq!(watch.fault().unwrap().detail, "this machine has lost its address 10.0.0.1 on eth0");
        assert!(!watch.needs_restart());
    }

    #[test]
    fn the_interfaces_are_read_every_two_seconds_once_the_address_was_seen() {
        crate::engine::testing::with_engine(async |real, seen| {
            real.node.address = [127, 0, 0, 1].into();
            for (second, checked) in [(0, 0), (1, 0), (2, 2), (3, 2)] {
                real.address_watch.check(seen.now + Duration::from_secs(second), &real.node, &real.settings);
                assert_eq!(real.address_watch.checked_at, seen.now + Duration::from_secs(checked));
            }
            assert_eq!(real.address_watch.original.as_ref().map(|found| found.ip), Some(real.node.address));
            assert_eq!(real.address_watch.change, None);
        });
    }
}
