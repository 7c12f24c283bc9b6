//! Polling, for "quiet" machines: those that do not gossip. They poll a gossip member periodically for the
//! members' claims, and each member keeps a list of the machines that poll it. The cost per quiet machine does not
//! grow with the size of the cluster.
//!
//! ```text
//! quiet machine: poller --poll: who I am, which claims I have-->  member: responder -> Clients -> PeerView
//!                       <--reply: members' signed claims---------
//! ```
//!
//! A server whose claim has news for these machines, such as a revision or an upgrade, prompts them to poll at once.

pub(super) mod clients;
pub(super) mod invited;
pub(super) mod messages;
pub(super) mod poller;
pub(super) mod responder;
#[cfg(test)]
mod tests;

use muster_core::gossip::signed::Signer;
use muster_core::types::NodeId;
use ring::signature::Ed25519KeyPair;

use super::keys::GossipKeys;

/// The keys for polls and their replies. The "directory key" signs replies, and is derived from the cluster token.
pub struct DirectoryKeys {
    /// The encryption keys for talking to workers. `None` on a worker, whose ordinary gossip keys are these keys.
    pub workers_keys: Option<GossipKeys>,
    /// The identity that must sign replies.
    pub id: NodeId,
    /// Signs replies; none on a machine that has only a worker token.
    pub signer: Option<Signer>,
}

impl DirectoryKeys {
    /// The keys of a machine with the cluster token.
    pub fn of_member(seal: GossipKeys, seed: &[u8; 32]) -> Option<Self> {
        let signer = Signer::new(Ed25519KeyPair::from_seed_unchecked(seed).ok()?);
        Some(Self { workers_keys: Some(seal), id: signer.node_id().clone(), signer: Some(signer) })
    }

    /// The keys of a machine with a worker token. `id` comes from that token, and identifies the directory key.
    pub fn of_worker(id: NodeId) -> Self {
        Self { workers_keys: None, id, signer: None }
    }
}
