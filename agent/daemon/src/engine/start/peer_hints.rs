//! Finds where peers are expected, which decides between the machine's addresses.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use muster_core::config::discovery::SweepNetwork;
use muster_core::config::{Seed, Settings};
use muster_sys::edge::clock;
use muster_sys::edge::net::netif;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses at which the configuration expects peers. Names are resolved to find the route to them.
pub(super) fn find_peer_hints(settings: &Settings) -> netif::PeerHints {
    let mut peers = netif::PeerHints::default();
    let mut names: Vec<(String, u16)> = Vec::new();
    for seed in &settings.seeds {
        match seed {
            Seed::Address(address) => peers.addresses.push(*address),
            Seed::Name(name, port) => names.push((name.clone(), *port)),
        }
    }
    let names_for_system_resolver =
        settings.discovery.dns.iter().filter(|dns| dns.servers.is_empty()).flat_map(|dns| &dns.names);
    // A name that begins with an underscore is an SRV record, and not a host.
    let hosts = names_for_system_resolver.filter(|name| !name.starts_with('_'));
    names.extend(hosts.map(|name| (name.clone(), settings.gossip_port)));
    peers.resolved = resolve_all(&names, RESOLVE_TIMEOUT);
    // The choice of an address waits until `peers.names` resolve. That costs nothing if the founders have no other
    // way to find each other, because no cluster can form until then.
    if settings.founders > 1 && !settings.discovery.has_any_source() {
        peers.names = names.into_iter().map(|(name, _)| name).collect();
    }
    for network in settings.discovery.sweep.iter().flat_map(|sweep| &sweep.networks) {
        if let SweepNetwork::Explicit(network) = network
            && let Some((ip, prefix)) = network.to_string().split_once('/')
            && let (Ok(ip), Ok(prefix)) = (ip.parse(), prefix.parse())
        {
            peers.networks.push((ip, prefix));
        }
    }
    peers
}

/// Resolves names, with a common timeout.
fn resolve_all(names: &[(String, u16)], timeout: Duration) -> Vec<SocketAddr> {
    let (found, answers) = std::sync::mpsc::channel();
    for name in names {
        let (name, found) = (name.clone(), found.clone());
        // A thread that misses the deadline is left to end at the resolver's own timeout.
        std::thread::spawn(move || {
            let _ = found.send(name.to_socket_addrs().map(Iterator::collect::<Vec<_>>).unwrap_or_default());
        });
    }
    drop(found);
    let end = clock::now() + timeout;
    let mut all = Vec::new();
    while let Ok(addresses) = answers.recv_timeout(end - clock::now()) {
        all.extend(addresses);
    }
    all
}

#[cfg(test)]
mod tests {
    use muster_core::config::discovery::{Cidr, DnsSettings, SweepSettings};

    use super::*;

    #[test]
    fn peers_are_expected_at_the_seeds_and_in_the_networks_that_are_swept() {
        let mut settings = muster_core::config::testing::settings(&[]);
        let seed = SocketAddr::from(([10, 0, 0, 2], 7846));
        // An address needs no resolver.
        settings.seeds = vec![Seed::Address(seed), Seed::Name("10.0.0.3".into(), 7000)];
        for (founders, awaited) in [(1, &[][..]), (2, &["10.0.0.3"])] {
            settings.founders = founders;
            let hints = find_peer_hints(&settings);
            assert_eq!((hints.addresses, hints.resolved), (vec![seed], vec![([10, 0, 0, 3], 7000).into()]));
            assert_eq!(hints.names, awaited);
        }

        settings.seeds.clear();
        let network = SweepNetwork::Explicit(Cidr::containing("10.1.0.0/24").unwrap());
        settings.discovery.sweep = Some(SweepSettings { networks: vec![network], rate: 1 });
        settings.discovery.dns = Some(DnsSettings { names: vec!["10.0.0.4".into()], servers: Vec::new() });
        let hints = find_peer_hints(&settings);
        assert_eq!(hints.resolved, [([10, 0, 0, 4], settings.gossip_port).into()]);
        assert_eq!((hints.networks, hints.names.len()), (vec![([10, 1, 0, 0].into(), 24)], 0));
    }
}
