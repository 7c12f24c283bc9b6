//! The records of a founding: messages, stored state, and quorum arithmetic.
//!
//! A cluster exists when its birth certificate has been chosen by single-decree Paxos with `founders` votes.
//! `decide/founding` has the rules.

mod ballot;
mod lineage;
mod permission;
pub mod quorum;
#[doc(hidden)]
pub mod testing;

pub use ballot::{
    Accepted, Annulment, Ballot, Certificate, HashedParameters, Parameters, Proposal, Register, RestoreKind,
};
pub use lineage::{LastUse, LineagePosition, Precedence};
pub use permission::{FoundingDays, OpenRequest, Permission, PermissionClaim, PermissionSeen};
