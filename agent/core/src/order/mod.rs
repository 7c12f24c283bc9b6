//! Operators' orders, as the commands see them: whether one may be given, and its receipt.
//!
//! ```text
//! command --order--> machines --own receipts and progress--> a server's status --> one receipt --> command
//! ```
//!
//! Everything here is a function of the status, so it also works on a workstation and in the simulator. Nothing
//! here reads the words of a message.

mod blockers;
pub mod check;
pub mod drill;
pub mod leave;
pub mod reboot;
pub mod recover;
pub mod rollout;
#[cfg(test)]
mod tests;

pub use blockers::{find_cluster_blocker, find_parked_blocker};

pub use crate::types::receipt::{Blocker, Cause, OrderId, OrderKind, Receipt, Stage, State, Step};
