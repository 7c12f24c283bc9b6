//! The ledger: identity, votes, certificate and the state of k3s's data, in one file. An incomplete file is
//! an error.

mod store;
#[cfg(test)]
mod tests;
mod unknown;

#[cfg(any(test, feature = "testing", fuzzing))]
pub use self::store::fuzz::ledger as fuzz;
pub use self::store::{Ledger, LedgerError, known, peek};
