//! Gossip between server-eligible nodes: claims in, a [`PeerView`] out, over datagrams sealed with a key from the token.
//!
//! ```text
//! Gossip (handle) -> supervisor -> run: chitchat + driver
//!                                   chitchat <-> transport (sealed datagrams) <-> network (UDP, or memory)
//!                                   driver: values -> knowledge (signatures, order) -> PeerView
//! ```

mod chitchat;
mod claim;
mod envelope;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod keys;
mod knowledge;
pub mod network;
pub mod note;
mod pace;
pub mod past;
mod pending;
mod prober;
pub mod quiet;
mod rate_limit;
mod reassembly;
pub mod recovery_signature;
pub mod seal;
pub mod signed;
mod task;
pub mod testing;
mod view;
mod window;

pub use claim::{
    Ask, BackupClaim, Claim, Fitness, KeysClaim, NoVote, RestartClaim, Role, TokenClaim, WantedRole,
    role_or_unknown,
};
pub use keys::GossipKeys;
pub use network::{GroupNetwork, MemoryNetwork, Network, UdpNetwork};
pub use prober::Prober;
pub use quiet::{DirectoryKeys, SPARES};
pub use signed::Signer;
pub use task::{Gossip, GossipConfig, NextGeneration, PublishError, StartError};
pub use view::{Echo, GossipCounters, MOST_MEMBERS, Peer, PeerView};
pub use window::SessionId;
