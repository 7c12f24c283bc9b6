//! The content of the ledger. The program stores it.

mod record;

pub use record::{Data, Fold, GivenUp, Lineage, Record, RecoveryStep, Redundant, Remembered};
