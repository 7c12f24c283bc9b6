//! What this node knows about its peers: each one's latest claim, parameters, address and liveness. Only values that
//! their owner signed are accepted. It also notices a twin: a clone that publishes claims in this node's name.
//!
//! It uses no socket or clock: values go in, and verdicts and a [`PeerView`] come out.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use muster_core::founding::Parameters;
use muster_core::gossip::{Claim, MAX_GOSSIP_MEMBERS, OwnClaimEcho, Peer, PeerView, Role, signed};
use muster_core::types::NodeId;
use ring::digest::{SHA256, digest};

use super::quiet::messages::{ListedMachine, digest_of_value};

/// Key of the claim in a node's gossip state.
pub(super) const CLAIM: &str = "c";
/// Key of the parameters.
pub(super) const PARAMETERS: &str = "p";
const CLAIM_FORMAT_VERSION: u8 = 1;
/// Largest signed value published or read, in bytes.
pub const MAX_VALUE: usize = 16 * 1024;
const MAX_PEERS: usize = 5_000;
/// Silent nodes to remember. This is the largest group size, so no node is forgotten while gossip still
/// mentions it.
const MAX_SILENT: usize = MAX_GOSSIP_MEMBERS as usize;
/// How many unreachable etcd voters are protected from being forgotten: several generations of servers.
const MAX_SILENT_VOTERS: usize = 32;
/// Maximum number of one node's parameter values that wait for the claim with their hash.
const MAX_RECENT_PARAMETERS: usize = 3;
/// How many of its own claims this node remembers, to recognise them when gossip brings them back.
const MAX_PUBLISHED: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OfferResult {
    New,
    Known,
    /// The value is unsigned, foreign, malformed or older, and is ignored.
    Ignored,
}

/// A live member, or a machine that members listed, with the claim as its owner signed it.
pub(super) struct SignedMember {
    pub(super) claim: Arc<Claim>,
    pub(super) value: Arc<str>,
    pub(super) address: SocketAddr,
    /// Whether the machine polls the servers instead of gossiping.
    pub(super) polls: bool,
}

impl SignedMember {
    pub(super) fn is_server(&self) -> bool {
        self.claim.role == Role::Server
    }
}

#[derive(Default)]
struct KnownPeer {
    claim: Option<Arc<Claim>>,
    /// The claim as its owner signed it, for forwarding.
    value: Arc<str>,
    is_polling: bool,
    claim_hash: [u8; 32],
    /// Recent parameters of this peer. Those whose hash the claim names are the valid ones.
    recent_parameters: VecDeque<Parameters>,
    live: bool,
    address: Option<SocketAddr>,
    /// `Knowledge::clock` when the peer last became unreachable. The lowest are forgotten first.
    silent_since: u64,
    /// `Knowledge::clock` at first contact. A newcomer's claim arrives before it is live, and must not be evicted.
    first_heard: u64,
}

pub(super) struct Knowledge {
    cluster: String,
    own_id: NodeId,
    entries: BTreeMap<NodeId, KnownPeer>,
    /// The newest claim in this node's name that this process does not remember publishing.
    echo: Option<OwnClaimEcho>,
    /// Whether another process is known to use this node's identity, as a cloned machine does.
    has_twin: bool,
    /// The hashes of this node's own claims, by generation and counter.
    published: BTreeMap<(u64, u64), [u8; 32]>,
    /// A logical clock that advances whenever a peer is first heard or becomes unreachable.
    clock: u64,
}

impl Knowledge {
    pub(super) fn new(cluster: &str, own_id: NodeId) -> Self {
        Self {
            cluster: cluster.to_owned(),
            own_id,
            entries: BTreeMap::new(),
            echo: None,
            has_twin: false,
            published: BTreeMap::new(),
            clock: 0,
        }
    }

    /// Call this before the claim is published.
    pub(super) fn record_own_claim(&mut self, claim: &Claim, text: &str) {
        self.published.insert((claim.generation, claim.counter), hash(text));
        while self.published.len() > MAX_PUBLISHED {
            self.published.pop_first();
        }
    }

    /// Checks a value found in the gossip state of `node`.
    pub(super) fn offer(&mut self, node: &str, key: &str, value: &str) -> OfferResult {
        if value.len() > MAX_VALUE {
            return OfferResult::Ignored;
        }
        let Ok((owner, text)) = signed::verify_signed(&self.cluster, key, value) else {
            return OfferResult::Ignored;
        };
        if owner.as_str() != node {
            return OfferResult::Ignored;
        }
        self.offer_signed(owner, key, text, value)
    }

    fn offer_signed(&mut self, owner: NodeId, key: &str, text: &str, value: &str) -> OfferResult {
        if owner != self.own_id && !self.make_room_for(&owner) {
            return OfferResult::Ignored;
        }
        match key {
            CLAIM => self.offer_claim(owner, text, value),
            PARAMETERS => self.offer_parameters(owner, text),
            _ => OfferResult::Ignored,
        }
    }

    /// Accepts a value that a member forwarded, and returns whether it is new.
    pub(super) fn accept(&mut self, key: &str, value: &str) -> bool {
        if value.len() > MAX_VALUE {
            return false;
        }
        let Ok((owner, text)) = signed::verify_signed(&self.cluster, key, value) else { return false };
        self.offer_signed(owner, key, text, value) == OfferResult::New
    }

    /// Adopts the list of live machines from a member that this node has polled. Returns whether anything changed.
    pub(super) fn set_live_members(&mut self, listed: &[ListedMachine]) -> bool {
        let mut changed = false;
        for entry in self.entries.values_mut() {
            let digest = digest_of_value(&entry.value);
            let found = listed.iter().find(|machine| machine.digest == digest);
            let live = found.is_some();
            let is_polling = found.map_or(entry.is_polling, |machine| machine.quiet);
            let address = found.map(|machine| machine.at).or(entry.address);
            changed |= (entry.live, entry.is_polling, entry.address) != (live, is_polling, address);
            if entry.live && !live {
                self.clock += 1;
                entry.silent_since = self.clock;
            }
            (entry.live, entry.is_polling, entry.address) = (live, is_polling, address);
        }
        let has_forgotten_peers = self.forget_surplus();
        changed || has_forgotten_peers
    }

    pub(super) fn members(&self) -> Vec<SignedMember> {
        let live = self.entries.values().filter(|entry| entry.live);
        let member = |entry: &KnownPeer| {
            let (claim, value) = (Arc::clone(entry.claim.as_ref()?), Arc::clone(&entry.value));
            Some(SignedMember { claim, value, address: entry.address?, polls: entry.is_polling })
        };
        live.filter_map(member).collect()
    }

    /// Whether the claim of every live peer has arrived.
    pub(super) fn has_all_claims(&self) -> bool {
        let mut live = self.entries.values().filter(|entry| entry.live);
        live.all(|entry| entry.claim.is_some())
    }

    pub(super) fn has_claim(&self, node: &str) -> bool {
        self.find(node).is_some_and(|entry| entry.claim.is_some())
    }

    pub(super) fn is_live(&self, node: &str) -> bool {
        self.find(node).is_some_and(|entry| entry.live)
    }

    fn find(&self, node: &str) -> Option<&KnownPeer> {
        self.entries.get(&node.parse::<NodeId>().ok()?)
    }

    pub(super) fn claim_digests(&self) -> Vec<u64> {
        self.entries.values().filter(|entry| entry.live).map(|entry| digest_of_value(&entry.value)).collect()
    }

    fn offer_claim(&mut self, owner: NodeId, text: &str, value: &str) -> OfferResult {
        let Ok(claim) = serde_json::from_str::<Claim>(text) else { return OfferResult::Ignored };
        if claim.v != CLAIM_FORMAT_VERSION || claim.owner != owner {
            return OfferResult::Ignored;
        }
        if owner == self.own_id {
            return self.offer_own_claim(&claim, text);
        }
        let entry = self.ensure_entry(owner);
        if let Some(known) = &entry.claim {
            let order = (claim.generation, claim.counter).cmp(&(known.generation, known.counter));
            if order.is_eq() && entry.claim_hash == hash(text) {
                return OfferResult::Known;
            }
            if order.is_le() {
                return OfferResult::Ignored;
            }
        }
        entry.claim_hash = hash(text);
        entry.value = value.into();
        entry.claim = Some(Arc::new(claim));
        OfferResult::New
    }

    /// Handles a claim in this node's own name. One that this process did not publish may reveal a twin.
    fn offer_own_claim(&mut self, claim: &Claim, text: &str) -> OfferResult {
        if self.published.get(&(claim.generation, claim.counter)) == Some(&hash(text)) {
            return OfferResult::Known;
        }
        let mut verdict = OfferResult::Known;
        let echo =
            OwnClaimEcho { generation: claim.generation, counter: claim.counter, address: claim.address };
        if self.echo.is_none_or(|known| echo > known) {
            self.echo = Some(echo);
            verdict = OfferResult::New;
        }
        // Only a claim within the remembered range proves a twin, because an older one may be this process's own.
        let is_in_remembered_range =
            self.published.first_key_value().is_some_and(|((generation, counter), _)| {
                *generation == claim.generation && *counter <= claim.counter
            });
        if is_in_remembered_range && !self.has_twin {
            self.has_twin = true;
            verdict = OfferResult::New;
        }
        verdict
    }

    fn offer_parameters(&mut self, owner: NodeId, text: &str) -> OfferResult {
        let Ok(parameters) = serde_json::from_str::<Parameters>(text) else { return OfferResult::Ignored };
        if owner == self.own_id {
            return OfferResult::Known;
        }
        let entry = self.ensure_entry(owner);
        if entry.recent_parameters.contains(&parameters) {
            return OfferResult::Known;
        }
        entry.recent_parameters.push_front(parameters);
        entry.recent_parameters.truncate(MAX_RECENT_PARAMETERS);
        OfferResult::New
    }

    fn ensure_entry(&mut self, owner: NodeId) -> &mut KnownPeer {
        self.entries.entry(owner).or_insert_with(|| {
            self.clock += 1;
            KnownPeer { first_heard: self.clock, ..KnownPeer::default() }
        })
    }

    /// Whether `owner` can be stored. If the table is full, this evicts one peer that is not live.
    fn make_room_for(&mut self, owner: &NodeId) -> bool {
        if self.entries.len() < MAX_PEERS || self.entries.contains_key(owner) {
            return true;
        }
        let silent = self.entries.iter().find(|(_, entry)| !entry.live).map(|(id, _)| id.clone());
        let Some(silent) = silent else { return false };
        self.entries.remove(&silent);
        true
    }

    /// Updates which nodes are live and their last addresses. Returns whether anything changed.
    pub(super) fn set_live(
        &mut self,
        live: &HashSet<NodeId>,
        addresses: &BTreeMap<NodeId, SocketAddr>,
    ) -> bool {
        let mut changed = false;
        for (id, entry) in &mut self.entries {
            let is_live = live.contains(id);
            let address = addresses.get(id).copied().or(entry.address);
            changed |= entry.live != is_live || entry.address != address;
            if entry.live && !is_live {
                self.clock += 1;
                entry.silent_since = self.clock;
            }
            entry.live = is_live;
            entry.is_polling = false;
            entry.address = address;
        }
        let has_forgotten_peers = self.forget_surplus();
        changed || has_forgotten_peers
    }

    /// Forgets the nodes that have been unreachable longest, if there are too many. Recent etcd voters are kept
    /// until a live machine has their name, because they are needed when the quorum is lost.
    /// Returns whether it forgot any.
    fn forget_surplus(&mut self) -> bool {
        let silent_count = self.entries.values().filter(|entry| !entry.live).count();
        if silent_count <= MAX_SILENT {
            return false;
        }

        let mut oldest_first: Vec<NodeId> =
            self.entries.iter().filter(|(_, entry)| !entry.live).map(|(id, _)| id.clone()).collect();
        oldest_first.sort_by_key(|id| self.entries[id].silent_since.max(self.entries[id].first_heard));

        let live_claims =
            self.entries.values().filter(|entry| entry.live).filter_map(|entry| entry.claim.as_ref());
        let live_names: HashSet<&String> = live_claims.map(|claim| &claim.name).collect();
        let is_needed_voter = |id: &&NodeId| {
            let claim = self.entries[*id].claim.as_ref();
            claim.is_some_and(|claim| claim.votes() && !live_names.contains(&claim.name))
        };
        let protected: Vec<&NodeId> =
            oldest_first.iter().rev().filter(is_needed_voter).take(MAX_SILENT_VOTERS).collect();

        let unprotected = oldest_first.iter().filter(|id| !protected.contains(id));
        for id in unprotected.take(silent_count - MAX_SILENT) {
            self.entries.remove(id);
        }
        true
    }

    /// Each remembered node's `silent_since` and address.
    pub(super) fn addresses(&self) -> Vec<(u64, SocketAddr)> {
        self.entries.values().filter_map(|entry| Some((entry.silent_since, entry.address?))).collect()
    }

    /// The peers that have both a claim and an address. The view's traffic counters are left at zero.
    pub(super) fn view(&self) -> PeerView {
        let mut view = PeerView { echo: self.echo, has_twin: self.has_twin, ..PeerView::default() };
        for (id, entry) in &self.entries {
            let (Some(claim), Some(address)) = (&entry.claim, entry.address) else { continue };
            let matching =
                entry.recent_parameters.iter().find(|candidate| candidate.hash() == claim.parameters);
            let peer = Peer {
                claim: Arc::clone(claim),
                parameters: matching.cloned(),
                live: entry.live,
                gossip_address: address,
                is_polling: entry.is_polling,
            };
            view.peers.insert(id.clone(), peer);
        }
        view
    }
}

fn hash(text: &str) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, text.as_bytes()).as_ref());
    bytes
}

#[cfg(test)]
mod tests;
