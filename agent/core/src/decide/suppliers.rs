//! Decides whether a machine fetches a k3s binary or image file from the servers (its suppliers), waits until a
//! server has the file, or downloads it from its own configured sources.

use std::net::SocketAddr;
use std::time::Duration;

use crate::gossip::{Peer, PeerView, Role, SharedFiles};
use crate::ledger::{Data, Record};
use crate::types::{NodeId, Sha256};

/// How long a new machine looks for a cluster before it downloads.
const DISCOVERY_TIME: Duration = Duration::from_secs(5);
/// The same, once a peer has reported a cluster whose servers this machine has yet to confirm.
const CONFIRMATION_TIME: Duration = Duration::from_secs(20);
/// How long a server waits before it downloads. By then all servers know of an upgrade, and offer the files they have.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(10);
/// The longest wait for servers that download or are busy.
const SUPPLIER_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Supplier {
    pub name: String,
    pub address: SocketAddr,
    /// The files that the server offers, and the release that it is downloading (`fetches`).
    pub shares: SharedFiles,
    /// Whether this machine waits for that server's download. A server waits only for servers with a lower ID, so
    /// that no two wait for each other.
    pub downloads_first: bool,
}

/// The servers whose checksums this machine accepts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Suppliers {
    pub servers: Vec<Supplier>,
    /// How long to wait for offers before this machine uses its own sources.
    pub offer_timeout: Duration,
}

/// A file that this machine lacks.
#[derive(Debug, Clone, Copy)]
pub struct Need<'a> {
    pub release: &'a str,
    /// The file names of the acceptable formats, the best first.
    pub names: &'a [String],
    /// The name of the release's binary.
    pub binary: &'a str,
    /// If set, only servers whose binary has this checksum count.
    pub binary_sum: Option<&'a str>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Offer {
    pub name: String,
    pub sha256: Sha256,
    pub from: Vec<SocketAddr>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Supply {
    Fetch(Offer),
    /// What the machine waits for, for its status.
    Wait(String),
    OwnSources,
}

impl Suppliers {
    /// `has_discovery` says whether this machine has any means of finding a cluster.
    pub fn find(own_id: &NodeId, record: &Record, peers: &PeerView, has_discovery: bool) -> Self {
        let is_server = record.is_member_server();
        let live_servers = list_live_servers(record, peers);

        let mut servers = Vec::new();
        for peer in &live_servers {
            let claim = &peer.claim;
            let Some(shares) = claim.shares.as_deref() else { continue };
            // A server accepts files only from the voters in its ledger.
            let is_voter = record.peers.get(&claim.owner).is_some_and(|known| known.voter);
            if is_server && !is_voter {
                continue;
            }
            servers.push(Supplier {
                name: claim.name.clone(),
                address: peer.gossip_address,
                shares: shares.clone(),
                downloads_first: !is_server || claim.owner < *own_id,
            });
        }

        let is_seeking_cluster = has_discovery && record.data == Data::None && live_servers.is_empty();
        let offer_timeout = if is_server && !servers.is_empty() {
            ANNOUNCEMENT_TIME
        } else if is_seeking_cluster {
            let has_heard_of_cluster = peers.live().any(|claim| claim.certificate.is_some());
            if has_heard_of_cluster { CONFIRMATION_TIME } else { DISCOVERY_TIME }
        } else {
            Duration::ZERO
        };
        Self { servers, offer_timeout }
    }

    pub fn choose_supply(&self, need: &Need<'_>, waited: Duration) -> Supply {
        if waited >= SUPPLIER_TIMEOUT {
            return Supply::OwnSources;
        }
        if let Some(offer) = need.names.iter().find_map(|name| self.find_offer(need, name)) {
            return Supply::Fetch(offer);
        }

        let release = need.release;
        let is_awaited =
            |server: &&Supplier| server.downloads_first && server.shares.fetches.as_deref() == Some(release);
        if let Some(server) = self.servers.iter().find(is_awaited) {
            return Supply::Wait(format!("waits for {}, which downloads k3s {release}", server.name));
        }
        if waited < self.offer_timeout {
            return Supply::Wait(format!("looks for a server with k3s {release}"));
        }
        Supply::OwnSources
    }

    /// The servers that offer this file, with its checksum. `None` if they report different checksums.
    fn find_offer(&self, need: &Need<'_>, name: &str) -> Option<Offer> {
        let mut common_checksum: Option<&str> = None;
        let mut from = Vec::new();

        for Supplier { shares, address, .. } in &self.servers {
            let Some(sum) = shares.find_checksum(need.release, name) else { continue };
            let has_other_binary = need.binary_sum.is_some()
                && shares.find_checksum(need.release, need.binary) != need.binary_sum;
            if has_other_binary {
                continue;
            }
            if common_checksum.is_some_and(|common| common != sum) {
                return None;
            }
            common_checksum = Some(sum);
            from.push(*address);
        }

        let sha256 = common_checksum.and_then(Sha256::parse)?;
        Some(Offer { name: name.to_owned(), sha256, from })
    }

    /// Whether a server offers a file of this release that none offered `before`.
    pub fn has_new_offer(&self, before: &Self, release: &str) -> bool {
        let mut files = self.servers.iter().flat_map(|server| &server.shares.files);
        files.any(|file| {
            file.release == release && before.servers.iter().all(|old| !old.shares.files.contains(file))
        })
    }
}

/// The live servers of this machine's cluster.
fn list_live_servers<'a>(record: &Record, peers: &'a PeerView) -> Vec<&'a Peer> {
    let Some(certificate) = &record.certificate else { return Vec::new() };
    // A peer that polls instead of gossiping may have only a worker token, so its claim to be a server is ignored.
    let is_server = |peer: &Peer| !peer.is_polling && peer.claim.role == Role::Server;

    let live_peers = peers.peers.values().filter(|peer| peer.live);
    live_peers.filter(|peer| is_server(peer) && peer.claim.is_in_cluster(&certificate.cluster_id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::{certificate, id};
    use crate::gossip::{ReleaseFile, testing};
    use crate::ledger::RememberedPeer;

    const RELEASE: &str = "v1.37.1+k3s1";

    /// A server with the binary whose checksum repeats `digit`. Without one it is downloading.
    fn server(number: u8, digit: Option<&str>) -> Peer {
        let file = |digit: &str| ReleaseFile {
            release: RELEASE.into(),
            name: "k3s".into(),
            sha256: digit.repeat(64),
        };
        let fetches = digit.is_none().then(|| RELEASE.into());

        let mut peer = testing::peer(number, [10, 0, 0, number].into(), true);
        let claim = peer.claim_mut();
        claim.owner = id(number);
        claim.role = Role::Server;
        claim.certificate = Some(certificate(1));
        claim.shares = Some(Box::new(SharedFiles { files: Vec::from_iter(digit.map(file)), fetches }));
        peer
    }

    fn newcomer() -> Record {
        Record { certificate: Some(certificate(1)), ..Record::new("lab") }
    }

    fn server_next_to(peer: &Peer, voter: bool) -> Record {
        let known = RememberedPeer { name: String::new(), address: peer.gossip_address, voter };
        let peers = [(peer.claim.owner.clone(), known)].into();
        Record { data: Data::member(Role::Server, &certificate(1)), peers, ..newcomer() }
    }

    fn find(own_id: u8, record: &Record, peers: &[Peer]) -> Suppliers {
        let peers = peers.iter().map(|peer| (peer.claim.owner.clone(), peer.clone())).collect();
        Suppliers::find(&id(own_id), record, &PeerView { peers, ..PeerView::default() }, true)
    }

    fn choose(suppliers: &Suppliers, binary_sum: Option<&str>, waited: Duration) -> Supply {
        suppliers.choose_supply(
            &Need { release: RELEASE, names: &["k3s".into()], binary: "k3s", binary_sum },
            waited,
        )
    }

    #[test]
    fn servers_must_agree_unless_the_checksum_is_pinned() {
        let suppliers = find(9, &newcomer(), &[server(1, Some("a")), server(2, Some("b"))]);
        let pin = |digit: &str| choose(&suppliers, Some(&digit.repeat(64)), Duration::ZERO);

        assert_eq!(choose(&suppliers, None, Duration::ZERO), Supply::OwnSources);
        assert!(matches!(pin("b"), Supply::Fetch(offer) if offer.from == [server(2, None).gossip_address]));
        assert_eq!(pin("c"), Supply::OwnSources);
    }

    #[test]
    fn only_live_servers_of_the_cluster_count_and_for_a_server_only_voters() {
        let good = server(1, Some("a"));
        let count = |record: &Record, peer: &Peer| find(9, record, std::slice::from_ref(peer)).servers.len();
        assert_eq!(count(&newcomer(), &good), 1);
        assert_eq!(count(&server_next_to(&good, true), &good), 1);
        assert_eq!(count(&server_next_to(&good, false), &good), 0);
        assert_eq!(count(&Record::new("lab"), &good), 0);

        let changes: [fn(&mut Peer); 4] = [
            |peer| peer.live = false,
            |peer| peer.is_polling = true,
            |peer| peer.claim_mut().role = Role::Agent,
            |peer| peer.claim_mut().certificate = Some(certificate(2)),
        ];
        for change in changes {
            let mut peer = good.clone();
            change(&mut peer);
            assert_eq!(count(&newcomer(), &peer), 0, "{peer:?}");
        }
    }

    #[test]
    fn one_of_two_servers_downloads_and_the_other_waits_for_a_limited_time() {
        let downloads = |own_id, other, waited| {
            let other = server(other, None);
            choose(&find(own_id, &server_next_to(&other, true), &[other]), None, waited) == Supply::OwnSources
        };

        assert!(!downloads(1, 2, Duration::ZERO) && !downloads(2, 1, Duration::ZERO));
        assert_ne!(downloads(1, 2, ANNOUNCEMENT_TIME), downloads(2, 1, ANNOUNCEMENT_TIME));
        assert!(downloads(1, 2, SUPPLIER_TIMEOUT) && downloads(2, 1, SUPPLIER_TIMEOUT));
    }

    #[test]
    fn a_new_machine_waits_for_discovery_and_not_for_older_servers() {
        let alone = find(9, &Record::new("lab"), &[]);
        assert!(matches!(choose(&alone, None, Duration::ZERO), Supply::Wait(_)));
        assert_eq!(choose(&alone, None, DISCOVERY_TIME), Supply::OwnSources);

        let mut older = server(1, None);
        older.claim_mut().shares = None;
        assert_eq!(choose(&find(9, &newcomer(), &[older]), None, Duration::ZERO), Supply::OwnSources);
    }
}
