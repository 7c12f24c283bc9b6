//! The gossip view: every other node's latest validly signed claim, and whether the node is reachable (live).
//!
//! To keep gossip cheap, only the servers and a few other machines are its *members*. The rest *poll* a member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::founding::Parameters;
use crate::gossip::Claim;
use crate::types::{ClusterId, NodeId};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its latest validly signed claim. It is shared because claims are large and the view is rebuilt on
    /// every change of any node.
    pub claim: Arc<Claim>,
    /// Its parameters by name, once they have arrived and match the hash in the claim.
    pub parameters: Option<Parameters>,
    /// Whether the local failure detector considers it live. Other nodes may disagree.
    pub live: bool,
    pub gossip_address: std::net::SocketAddr,
    /// Whether it polls instead of gossiping, so that its updates arrive less often.
    pub is_polling: bool,
}

impl Peer {
    /// Changes only this view. The signed claim that gossip passes on stays as it is.
    pub fn claim_mut(&mut self) -> &mut Claim {
        Arc::make_mut(&mut self.claim)
    }
}

/// A claim of *this* node's identity that peers hold and this process has not published, usually from an earlier run.
/// If its version (`generation`, then `counter`) is ahead of the ledger's, this disk is a clone or was rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnClaimEcho {
    pub generation: u64,
    pub counter: u64,
    /// The address that the claim names.
    pub address: std::net::IpAddr,
}

/// The maximum number of live gossip members that are not servers: enough to replace servers, and few enough
/// to keep gossip cheap.
pub const MAX_GOSSIPING_SPARES: usize = 7;

/// The maximum number of members in a group, including remembered dead ones. A message that lists more is
/// dropped, because the gossip library (chitchat) panics at about 890, or at fewer with IPv6 addresses.
pub const MAX_GOSSIP_MEMBERS: u16 = 600;

/// Datagram counters since Muster started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct GossipCounters {
    /// Bytes sent, UDP payload.
    pub sent_bytes: u64,
    /// Bytes received, UDP payload, including dropped datagrams.
    pub received_bytes: u64,
    pub sent_datagrams: u64,
    pub received_datagrams: u64,
    /// Dropped: no key decrypted them (another token, or noise).
    pub dropped_unopened: u64,
    /// Dropped: seen before, or from a session that did not answer its challenge.
    pub dropped_replayed: u64,
    /// Challenges sent to unknown sessions.
    pub challenged: u64,
    /// Messages that were partly resent because a peer had lost a part.
    pub said_again: u64,
    /// Values ignored: unsigned, foreign, malformed or older than the known one.
    pub ignored_claims: u64,
    /// Restarts of the gossip task after it died.
    pub restarts: u64,
    /// Dropped after decryption: not a message that this version understands.
    pub dropped_undecoded: u64,
    /// Messages dropped because they list more than 600 members: such a cluster does not gossip.
    pub dropped_crowded: u64,
    /// Datagrams or messages that could not be sent.
    pub send_failed: u64,
    /// Probes from other nodes that opened successfully.
    pub probed: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerView {
    /// Every other node seen since Muster started, by identity, even after gossip has forgotten it.
    pub peers: BTreeMap<NodeId, Peer>,
    /// The newest received claim under this node's own identity that this process did not publish.
    pub echo: Option<OwnClaimEcho>,
    /// Whether another machine publishes under this node's identity: a validly signed claim of this
    /// generation that this process has not published.
    pub has_twin: bool,
    /// Whether this machine polls members instead of gossiping.
    pub is_polling: bool,
    /// Whether the members have invited this polling machine to gossip.
    pub is_invited: bool,
    /// Whether this machine's polls go unanswered.
    pub are_polls_unanswered: bool,
    /// Whether a member of the cluster reports that this machine's token is retired.
    pub is_token_retired: bool,
    /// The address of a member that reports the token as retired. Set only if no such member knows a live server.
    pub orphaned_reporter: Option<std::net::IpAddr>,
    /// The identities that `muster remove` has revoked, as far as this machine knows. See [`Self::mark_removed`].
    pub removed: BTreeSet<NodeId>,
    /// Whether this machine has not read its own record of removals, so that `removed` may lack some.
    pub are_removals_unknown: bool,
    /// The counters as of the last change to another field. A change of the counters alone does not update the view.
    pub counters: GossipCounters,
}

impl PeerView {
    pub fn live(&self) -> impl Iterator<Item = &Claim> {
        self.peers.values().filter(|peer| peer.live).map(|peer| &*peer.claim)
    }

    /// The highest era of any cluster that a peer, live or not, knows. A restore must use a higher era. Otherwise the
    /// restoring machine would join that cluster, which may be only a copy from a restore drill.
    pub fn find_last_era(&self) -> Option<u64> {
        self.peers.values().filter_map(|peer| Some(peer.claim.certificate.as_ref()?.era)).max()
    }

    pub fn live_in<'a>(&'a self, cluster: &'a ClusterId) -> impl Iterator<Item = &'a Claim> {
        self.live().filter(move |claim| claim.is_in_cluster(cluster))
    }
}
