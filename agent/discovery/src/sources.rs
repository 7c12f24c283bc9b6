//! Builds the sources of peer addresses from the settings.

use muster_core::config::Settings;
use muster_gossip::{GossipKeys, Prober};
use muster_sys::edge::clock;

use super::cloud::Cloud;
use super::fixed::LedgerSource;
use super::{Source, dns, exec, file, fixed, mdns, sweep};

/// The inputs that sources need in addition to the settings.
pub struct SourceInputs {
    /// The default gossip port of peers.
    pub port: u16,
    /// The gossip keys, which encrypt the mDNS announcement.
    pub keys: GossipKeys,
    /// Sends the probes of the sweep, which scans the network for peers.
    pub prober: Prober,
    pub read_ledger_peers: Box<LedgerSource>,
    /// Whether this node announces itself by mDNS. `muster discover` does not.
    pub announce: bool,
}

/// The sources that the settings enable, and the peers in the ledger.
pub fn sources(settings: &Settings, inputs: SourceInputs) -> Vec<Box<dyn Source>> {
    let discovery = &settings.discovery;
    let SourceInputs { port, keys, prober, read_ledger_peers, announce } = inputs;
    let mut sources: Vec<Box<dyn Source>> = Vec::new();
    if !settings.seeds.is_empty() {
        sources.push(Box::new(fixed::Static::new(settings.seeds.clone())));
    }
    sources.push(Box::new(fixed::LedgerPeers { read_ledger_peers }));
    if let Some(settings) = &discovery.dns {
        sources.push(Box::new(dns::Dns::new(settings.clone(), port)));
    }
    if let Some(settings) = &discovery.sweep {
        // The numbers only shuffle the order of the scan, so any constant will do if there is no randomness.
        let random_number = || clock::random().map_or(0x9e37_79b9_7f4a_7c15, u64::from_be_bytes);
        sources.push(Box::new(sweep::Sweep {
            settings: settings.clone(),
            port,
            prober,
            routes: Box::new(sweep::KernelRoutes),
            random: Box::new(random_number),
            order: None,
            responders: Vec::new(),
        }));
    }
    if discovery.mdns {
        let cluster = settings.cluster.clone();
        sources.push(Box::new(mdns::Mdns { keys, cluster, announce, running: None }));
    }
    if let Some(exec_settings) = &discovery.exec {
        sources.push(Box::new(exec::Exec {
            command: exec_settings.command.clone(),
            timeout: exec_settings.timeout,
            cluster: settings.cluster.clone(),
            port,
        }));
    }
    if let Some(path) = &discovery.file {
        sources.push(Box::new(file::File { path: path.clone(), port }));
    }
    for cloud in Cloud::all(settings, port) {
        sources.push(Box::new(cloud));
    }
    sources
}
