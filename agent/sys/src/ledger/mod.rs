//! The ledger: identity, votes, certificate and the state of k3s's data, in one file. An incomplete file is
//! an error.

mod store;
#[cfg(test)]
mod tests;
mod unknown;

pub use muster_core::ledger::{Data, Fold, Lineage, Record, RecoveryStep, Remembered};
#[cfg(any(test, feature = "testing", fuzzing))]
pub use store::fuzz::ledger as fuzz;
pub use store::{Ledger, LedgerError, known, peek};
