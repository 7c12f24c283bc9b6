//! This node's identity, and the keys derived from its token.
//!
//! ```text
//! cluster token --HKDF--> gossip sealing key, k3s server password, worker token
//!                                                                       |
//!                                        worker gossip key, k3s agent password   (HKDF is one-way)
//! ```

pub mod access;
pub mod birth;
mod group;
pub mod hashes;
pub mod issued;
pub mod keys;
mod node;
pub mod removals;
mod status_key;
pub mod successor;
pub mod token;
mod worker_mark;

pub use birth::TokenDate;
pub use group::GroupToken;
pub use hashes::{IdentityHashKey, IdentityHashes};
pub use keys::{BackupKey, ClusterKeys, WorkerKeys};
pub use node::{Fingerprint, KeyError, NodeKey, id_of};
pub use status_key::StatusKey;
pub use worker_mark::WorkerMark;
