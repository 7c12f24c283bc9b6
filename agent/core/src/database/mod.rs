//! An external database: its kind, and what Muster has seen in it.

mod kind;
mod seen;

pub use kind::{DatabaseKind, DatabaseTrust, authority};
pub use seen::{DatabaseSeen, Fault, Founder, Keys};
