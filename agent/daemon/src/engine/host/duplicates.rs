//! Detects cloned machines: live peers with the same machine-id, hardware UUID or MAC address as this one.
//! Machines gossip only keyed hashes of these IDs, the identity hashes.

use std::net::IpAddr;
use std::path::Path;

use muster_core::config::Settings;
use muster_core::gossip::{Peer, PeerView};
use muster_core::identity::hashes::{UniqueFact, is_placeholder_id};
use muster_core::identity::{Fingerprint, IdentityHashKey, IdentityHashes};
use muster_core::types::{Rule, Why};
use muster_host::{Tree, container};
use muster_sys::edge::fs;

pub(crate) struct Duplicates {
    pub(crate) hashes: IdentityHashes,
    logged: Vec<Why>,
}

impl Duplicates {
    pub(crate) fn new(settings: &Settings, interface: &str) -> Self {
        Self { hashes: hashes(settings, interface), logged: Vec::new() }
    }

    /// The current duplicates. Each is logged once.
    pub(crate) fn detect(&mut self, address: IpAddr, view: &PeerView) -> Vec<Why> {
        let shared = duplicates(&self.hashes, address, view);
        super::warn(shared.iter().filter(|why| !self.logged.contains(why)));
        self.logged.clone_from(&shared);
        shared
    }
}

/// Reads the ids that distinguish this machine from others. Empty and placeholder values are ignored.
pub(crate) fn fingerprint() -> Fingerprint {
    let read = |path: &str| {
        let text = fs::known_text(Path::new(path)).assume_absent("a missing id is never compared")?;
        let text = text.trim().to_ascii_lowercase();
        (!is_placeholder_id(&text)).then_some(text)
    };
    Fingerprint { machine_id: read("/etc/machine-id"), product_uuid: read("/sys/class/dmi/id/product_uuid") }
}

/// This machine's identity hashes. Their key comes from the cluster token, so a machine with only a worker token has
/// none. In a container the UUID is left out, because it is the host's, which other containers share.
fn hashes(settings: &Settings, interface: &str) -> IdentityHashes {
    let Some(token) = settings.token.cluster() else { return IdentityHashes::default() };
    let mut ids = fingerprint();
    if ids.product_uuid.is_some() && !container(&Tree::new(Path::new("/"))).is_absent() {
        ids.product_uuid = None;
    }
    let mac = fs::known_text(&Path::new("/sys/class/net").join(interface).join("address"));
    let key = IdentityHashKey::derive(&settings.cluster, token);
    IdentityHashes::of(&key, &ids, mac.assume_absent("a missing id is never compared").as_deref())
}

fn describe_shared(fact: UniqueFact, with: &str) -> Why {
    match fact {
        UniqueFact::MachineId => Why::new(
            Rule::MachineIdShared,
            format!(
                "this machine has the same machine-id as {with}: one was copied from the other, or both from one image"
            ),
            "empty it in the image: new machines then differ. Leave it on a machine that is in a cluster: with another one it loses its place there",
        ),
        UniqueFact::ProductUuid => Why::new(
            Rule::ProductUuidShared,
            format!("this machine has the same hardware UUID as {with}"),
            "give the copied virtual machine a UUID of its own. While the machine-ids differ, nothing else is needed",
        ),
        UniqueFact::HardwareAddress => Why::new(
            Rule::HardwareAddressShared,
            format!("this machine has the same hardware address as {with}"),
            "give each machine one of its own: otherwise they lose packets in a common network",
        ),
    }
}

/// One warning for each shared ID. A peer at this node's own address is skipped, because it may be this machine
/// before it was reimaged: [`find_peers_at_same_address`] judges it.
fn duplicates(own: &IdentityHashes, address: IpAddr, view: &PeerView) -> Vec<Why> {
    let others = view.peers.values().filter(|peer| peer.live && peer.claim.address != address);
    let shared = own.find_shared(others.map(|peer| (peer.claim.name.as_str(), &peer.claim.identity_hashes)));
    let reason = |(fact, names): (UniqueFact, Vec<&str>)| describe_shared(fact, &names.join(", "));
    shared.into_iter().map(reason).collect()
}

/// The other live machines that claim this node's address: behind a NAT every virtual machine may have the same
/// one. A peer with this machine's UUID or hardware address is this machine before it was reimaged.
pub(crate) fn find_peers_at_same_address(
    own: &IdentityHashes,
    name: &str,
    address: IpAddr,
    view: &PeerView,
) -> Vec<String> {
    let is_former_self = |peer: &Peer| {
        let hashes = &peer.claim.identity_hashes;
        // A machine with only a worker token has no hashes, so the names are compared instead.
        if *own == IdentityHashes::default() || *hashes == IdentityHashes::default() {
            return peer.claim.name == name;
        }

        let is_known_and_equal = |one: Option<u64>, other: Option<u64>| one.is_some() && one == other;
        match (own.uuid, hashes.uuid) {
            (Some(_), Some(_)) => own.uuid == hashes.uuid,
            _ => is_known_and_equal(own.mac, hashes.mac),
        }
    };
    let is_rival = |peer: &&Peer| peer.live && peer.claim.address == address && !is_former_self(peer);
    view.peers.values().filter(is_rival).map(|peer| peer.claim.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_nodes_with_equal_hashes_are_named_on_both_sides_and_a_former_self_is_not() {
        let hashes = |id, mac| IdentityHashes { id: Some(id), uuid: None, mac: Some(mac) };
        let (here, there): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let view = |own: IdentityHashes, address: IpAddr, live: bool| {
            let mut view = PeerView::default();
            let mut peer = muster_core::gossip::testing::peer(7, address, live);
            peer.claim_mut().identity_hashes = own;
            peer.claim_mut().name = "node2".into();
            view.peers.insert(peer.claim.owner.clone(), peer);
            view
        };
        let rules = |own: &IdentityHashes, at: IpAddr, view: &PeerView| -> Vec<String> {
            duplicates(own, at, view).into_iter().map(|why| why.rule.into_owned()).collect()
        };
        let (a, b) = (hashes(1, 2), hashes(1, 3));
        assert_eq!(rules(&a, here, &view(b, there, true)), ["machine-id-shared"]);
        assert_eq!(rules(&b, there, &view(a, here, true)), ["machine-id-shared"]);
        assert_eq!(rules(&a, here, &view(a, there, true)), ["machine-id-shared", "hardware-address-shared"]);
        assert!(rules(&a, here, &view(a, there, false)).is_empty(), "it is silent");
        assert!(rules(&a, here, &view(a, here, true)).is_empty(), "it is what this machine was");
        assert!(
            rules(&a, here, &view(IdentityHashes::default(), there, true)).is_empty(),
            "an older version"
        );
        let logged = duplicates(&a, here, &view(b, there, true));
        assert!(logged[0].detail.starts_with("this machine has the same machine-id as node2"), "{logged:?}");
    }

    #[test]
    fn two_machines_that_claim_one_address_are_named_on_both_and_a_former_self_is_not() {
        let nat: IpAddr = [10, 0, 2, 15].into();
        let hashes = |uuid, mac| IdentityHashes { id: None, uuid, mac: Some(mac) };
        let others = |own: IdentityHashes, other: IdentityHashes, live: bool| -> Vec<String> {
            let mut view = PeerView::default();
            let mut peer = muster_core::gossip::testing::peer(7, nat, live);
            peer.claim_mut().identity_hashes = other;
            peer.claim_mut().name = "node2".into();
            view.peers.insert(peer.claim.owner.clone(), peer);
            find_peers_at_same_address(&own, "node2", nat, &view)
        };
        // Vagrant gives the first card of every machine the hardware address of the box.
        let (one, other) = (hashes(Some(1), 5), hashes(Some(2), 5));
        assert_eq!(others(one, other, true), ["node2"]);
        assert_eq!(others(other, one, true), ["node2"]);
        assert_eq!(others(hashes(None, 5), hashes(None, 6), true), ["node2"]);
        assert!(others(one, other, false).is_empty(), "it is silent: the address was given to this machine");
        assert!(others(one, hashes(Some(1), 9), true).is_empty(), "this machine, with a new card");
        assert!(others(hashes(None, 5), hashes(None, 5), true).is_empty(), "this machine, imaged again");
        assert!(
            others(one, IdentityHashes::default(), true).is_empty(),
            "this machine, when it was a worker"
        );
    }

    #[test]
    fn a_duplicate_is_reported_for_as_long_as_it_lives() {
        let hashes = IdentityHashes { id: None, uuid: Some(1), mac: None };
        let mut duplicates = Duplicates { hashes, logged: Vec::new() };
        for live in [true, true, false] {
            let mut peer = muster_core::gossip::testing::peer(2, [10, 0, 0, 2].into(), live);
            peer.claim_mut().identity_hashes = hashes;
            let mut view = PeerView::default();
            view.peers.insert(peer.claim.owner.clone(), peer);
            let found = duplicates.detect([10, 0, 0, 1].into(), &view);
            assert_eq!(found.iter().any(|why| why.rule == Rule::ProductUuidShared), live);
        }
    }
}
