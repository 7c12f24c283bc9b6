//! Multicast DNS on the local network: this node announces itself, and listens to others. Names are random
//! and the payload is encrypted. Without the gossip key, others learn only that some machine runs Muster, and not
//! its cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mdns_sd::{IfKind, ServiceDaemon, ServiceEvent, ServiceInfo};
use muster_core::discovery::pace::Pace;
use muster_core::types::lock;
use muster_gossip::GossipKeys;
use muster_gossip::note::{open_note, seal_note};
use muster_sys::edge::clock;

use super::{Failure, Found, LookupContext, MAX_PER_SOURCE, Origin, Source, SourceKind};

const SERVICE: &str = "_muster._udp.local.";
/// The key of the TXT property that holds the encrypted address.
const PROPERTY: &str = "s";
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Mdns {
    pub(super) keys: GossipKeys,
    pub(super) cluster: String,
    /// Whether this node announces itself. `muster discover` only listens.
    pub(super) announce: bool,
    pub(super) running: Option<RunningDaemon>,
}

pub(super) struct RunningDaemon {
    daemon: ServiceDaemon,
    own_address: SocketAddr,
    peers: Peers,
}

/// Addresses by the name of their announcement.
type Peers = Arc<Mutex<BTreeMap<String, SocketAddr>>>;

impl Drop for RunningDaemon {
    fn drop(&mut self) {
        // The daemon's thread withdraws the announcement, and ends.
        let _ = self.daemon.shutdown();
    }
}

#[async_trait]
impl Source for Mdns {
    fn kind(&self) -> SourceKind {
        // The pauses can be short, because a lookup only reads what a background thread has received.
        let pace = Pace {
            timeout: Duration::from_secs(4),
            first_pause: Duration::from_secs(1),
            longest_pause: Duration::from_secs(5),
            settled_pause: Duration::from_secs(60),
        };
        SourceKind { name: "mdns", origin: Origin::Authenticated, pace }
    }

    async fn lookup(&mut self, context: &LookupContext) -> Result<Found, Failure> {
        if let Some(running) = &self.running
            && running.own_address == context.own_address
        {
            return Ok(Found { addresses: running.peer_addresses(), ..Found::default() });
        }

        // This is the first lookup, or this node's address has changed. Stop any old daemon before the new one starts.
        self.running = None;
        let started = self.start_daemon(context.own_address).map_err(Failure::new)?;
        let running = self.running.insert(started);

        let deadline = tokio::time::Instant::now() + FIRST_LOOKUP_TIMEOUT;
        while tokio::time::Instant::now() < deadline && running.peer_addresses().is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Found { addresses: running.peer_addresses(), ..Found::default() })
    }
}

impl RunningDaemon {
    fn peer_addresses(&self) -> Vec<SocketAddr> {
        let peers = lock(&self.peers);
        peers.values().copied().filter(|address| *address != self.own_address).collect()
    }
}

impl Mdns {
    fn start_daemon(&self, own: SocketAddr) -> anyhow::Result<RunningDaemon> {
        let daemon = ServiceDaemon::new().context("mDNS")?;
        // Use only the interface of this node's address, because the bridges of containers lead to no peers.
        daemon.disable_interface(IfKind::All).context("mDNS")?;
        daemon.enable_interface(IfKind::Addr(own.ip())).context("mDNS")?;
        if self.announce {
            let announcement = self.build_announcement(own)?;
            daemon.register(announcement).context("mDNS")?;
        }

        let events = daemon.browse(SERVICE).context("mDNS")?;
        let peers = Peers::default();
        let (shared_peers, keys, cluster) = (Arc::clone(&peers), self.keys.clone(), self.cluster.clone());
        // The thread ends when the daemon ends and closes the channel.
        std::thread::Builder::new()
            .name("mdns".to_owned())
            .spawn(move || {
                while let Ok(event) = events.recv() {
                    on_event(&mut lock(&shared_peers), event, &keys, &cluster);
                }
            })
            .context("mDNS")?;
        Ok(RunningDaemon { daemon, own_address: own, peers })
    }

    /// A service with a random name, whose TXT record holds this node's encrypted address.
    fn build_announcement(&self, own: SocketAddr) -> anyhow::Result<ServiceInfo> {
        let random_name: [u8; 16] = clock::random()?;
        let name = hex::encode(random_name);
        let host = format!("{name}.local.");

        let nonce = clock::random()?;
        let sealed =
            seal_note(&self.keys, &self.cluster, nonce, own).context("the address cannot be sealed")?;
        let text = URL_SAFE_NO_PAD.encode(sealed);
        let properties = [(PROPERTY, text.as_str())];

        let mut service =
            ServiceInfo::new(SERVICE, &name, &host, own.ip(), own.port(), &properties[..]).context("mDNS")?;
        // A name of 128 random bits needs no probing for others of that name.
        service.set_requires_probe(false);
        Ok(service)
    }
}

fn on_event(peers: &mut BTreeMap<String, SocketAddr>, event: ServiceEvent, keys: &GossipKeys, cluster: &str) {
    match event {
        ServiceEvent::ServiceResolved(service) => {
            let text = service.get_property_val_str(PROPERTY).unwrap_or_default();
            let address = URL_SAFE_NO_PAD.decode(text).ok().and_then(|note| open_note(keys, cluster, &note));
            if let Some(address) = address
                && (peers.len() < MAX_PER_SOURCE || peers.contains_key(&service.fullname))
            {
                peers.insert(service.fullname.clone(), address);
            }
        }
        ServiceEvent::ServiceRemoved(_, name) => {
            peers.remove(&name);
        }
        _ => {}
    }
}
