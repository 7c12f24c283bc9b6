//! Starts gossip and discovery.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::standstill::ledger_unwritable;
use muster_core::gossip::Signer;
use muster_core::identity::keys::ClusterKeys;
use muster_core::identity::successor;
use muster_core::types::{Rule, Secret, Why, chain, lock};
use muster_discovery::{Discovery, DiscoveryInputs, GroupSize, SourceInputs};
use muster_gossip::{DirectoryKeys, Gossip, GossipConfig, GossipKeys, GroupNetwork, Network, UdpNetwork};
use muster_sys::edge::clock;
use muster_sys::edge::net::netif;
use tokio::sync::Notify;

use crate::engine::SharedLedger;
use crate::engine::listen::any_address;
use crate::engine::old_tokens::gossip_keys;

pub(super) async fn start_gossip(
    settings: &Settings,
    gossips: bool,
    address: IpAddr,
    network: Arc<dyn Network>,
    signer: Signer,
    ledger: &SharedLedger,
) -> Result<Gossip, Why> {
    // Each start of gossip takes a higher generation from the ledger, so that peers prefer its claims to older ones.
    let ledger = Arc::clone(ledger);
    let next_generation = move || lock(&ledger).next_generation().map_err(Into::into);
    let generation = next_generation().map_err(|error: Box<dyn std::error::Error + Send + Sync>| {
        ledger_unwritable(chain(error.as_ref()))
    })?;
    let config = GossipConfig {
        cluster: settings.cluster.clone(),
        generation,
        next_generation: Arc::new(next_generation),
        listen: SocketAddr::new(any_address(address), settings.gossip_port),
        advertise: SocketAddr::new(address, settings.gossip_port),
        keys: gossip_keys(settings),
        directory: directory_keys(settings),
        gossips,
        signer,
        interval: Duration::from_millis(settings.timing.gossip_interval_ms),
        network,
    };
    Gossip::start(config).await.map_err(|error| {
        let next = "free the port, or set gossip-port on every machine; tried again by itself";
        Why::new(Rule::GossipPortTaken, chain(&error), next)
    })
}

/// Starts discovery in the background. It greets peers over gossip, and wakes the loop on news.
pub(super) fn discover(
    settings: &Settings,
    gossip: &Gossip,
    ledger: &SharedLedger,
    changed: &Arc<Notify>,
) -> Discovery {
    let role = lock(ledger).record().role();
    let ledger = Arc::clone(ledger);
    let read_ledger_peers =
        move || Ok(lock(&ledger).record().peers.values().map(|peer| peer.address).collect::<Vec<_>>());
    let source_inputs = SourceInputs {
        port: settings.gossip_port,
        keys: gossip_keys(settings),
        prober: gossip.prober(),
        read_ledger_peers: Box::new(read_ledger_peers),
        announce: true,
    };
    // Only jitter depends on this. A kernel without randomness fails the start elsewhere.
    let random_number = || clock::random().map_or(0, u64::from_be_bytes);
    let only_joins =
        !settings.may_found(gossip.address().ip()) && role != Some(muster_core::gossip::Role::Server);
    let discovery_inputs = DiscoveryInputs {
        own: gossip.address(),
        size: GroupSize {
            // Even in a cluster of one server, a machine that joins must find that server.
            founders: if only_joins { settings.founders.max(2) } else { settings.founders },
            are_founders_listed: !settings.listed_founders.is_empty(),
            servers: settings.servers,
        },
        view: gossip.view(),
        greet: Box::new(gossip.greeter()),
        random: Arc::new(random_number),
        changed: Arc::clone(changed),
    };
    Discovery::start(muster_discovery::sources(settings, source_inputs), discovery_inputs)
}

/// The keys for polls and their replies: a machine that does not gossip polls a member for the claims instead.
fn directory_keys(settings: &Settings) -> Option<DirectoryKeys> {
    let workers = settings.worker_keys();
    let Some(keys) = settings.cluster_keys() else {
        return Some(DirectoryKeys::of_worker(workers.directory));
    };
    let worker_key = |token: &Secret| *ClusterKeys::derive(&settings.cluster, token).worker_gossip.expose();
    let token = settings.token.cluster()?;
    let ring = GossipKeys {
        seal: *workers.gossip.expose(),
        open: settings.previous_token.iter().map(worker_key).collect(),
        // A worker that polls with an older token is told so, and then asks for the new one. The first entry is
        // skipped, because it is the source of the current passwords.
        retired: successor::password_sources(token).iter().skip(1).map(worker_key).collect(),
    };
    DirectoryKeys::of_member(ring, keys.directory.expose())
}

/// The host's UDP. With IPv6 it joins the multicast group that sweeps use.
pub(super) fn network(address: IpAddr) -> Arc<dyn Network> {
    if address.is_ipv6()
        && let Ok((_, interface)) = netif::network_of(address)
    {
        return Arc::new(GroupNetwork { group: muster_discovery::sweep::GROUP, interface });
    }
    Arc::new(UdpNetwork)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_keys_for_polls() {
        assert!(directory_keys(&muster_core::config::testing::settings(&[])).is_some());
    }
}
