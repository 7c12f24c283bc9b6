//! The rules before a cluster exists: which machines stay out, which vote, and which one creates it.
//!
//! ```text
//!  gather --> nominate --> promises --> provisional cluster --> propose --> live check, votes --> chosen
//!                 ^            |                                               |
//!                 +-- overtaken, or the nominee is gone -----------------------+
//! ```
//!
//! The election follows Paxos. The nominee is the proposer, and the live check fetches the CA that its cluster
//! serves. [`judge`] holds the whole algorithm, and `seek.rs` turns its result into a plan.

pub(crate) mod alone;
pub mod annul;
mod api;
mod fenced;
mod founders;
mod restore;
mod rule;
mod seek;
mod terms;
#[cfg(test)]
mod tests;
pub(super) mod trust;

pub(crate) use restore::requested_backup;
pub use rule::judge;
pub(super) use seek::decide;
pub(crate) use seek::permission_claim;
pub use terms::{ElectionInputs, Judgement, LiveCheck, LocalNode, Move, PeerNode};
