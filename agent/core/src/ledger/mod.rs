//! The content of the ledger. The program stores it.

mod record;

pub use record::{
    Branch, Data, Fold, GivenUpServers, Record, RecoveryStep, RedundantData, RememberedPeer, UsePeriod,
};
