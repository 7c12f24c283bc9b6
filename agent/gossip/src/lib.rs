//! Gossip between the nodes that can become servers. Each node publishes its claim, and gets a `PeerView` with the
//! claims of the others. The `chitchat` crate spreads the claims, in datagrams that are sealed (encrypted) with a key
//! from the cluster token. The remaining nodes poll those that gossip: see [`quiet`].
//!
//! ```text
//! Gossip (handle) -> supervisor -> run: chitchat + driver
//!                                   chitchat <-> transport (sealed datagrams) <-> network (UDP, or memory)
//!                                   driver: values -> knowledge (signatures, order) -> PeerView
//! ```
//!
//! This crate may use `muster-core`, tokio, UDP sockets and the clocks of [`system`]. It reads no file and
//! does not depend on k3s.

mod chitchat;
mod envelope;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
mod keys;
mod knowledge;
mod mailbox;
pub mod network;
pub mod note;
mod pace;
pub mod past;
mod pending;
mod prober;
pub mod quiet;
mod rate_limit;
mod reassembly;
pub mod seal;
mod state;
pub mod system;
mod task;
#[doc(hidden)]
pub mod testing;
mod window;

pub use keys::GossipKeys;
pub use mailbox::Mailbox;
pub use network::{GroupNetwork, MemoryNetwork, Network, UdpNetwork};
pub use prober::Prober;
pub use quiet::DirectoryKeys;
pub use task::{Gossip, GossipConfig, NextGeneration, PublishError};
pub use window::SessionId;

pub use self::chitchat::transport::StartError;
