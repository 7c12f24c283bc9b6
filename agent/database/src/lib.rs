//! The external database in which k3s can keep its cluster instead of etcd: PostgreSQL or MySQL, through
//! kine, k3s's SQL backend.
//!
//! This crate builds k3s's datastore settings, inspects what the database holds, and picks the one founder that may
//! create the cluster in it. It also records the time of the last backup, and raises kine's revision after a restore.
//!
//! Each call opens a connection of its own, ends within 5 seconds and leaves nothing open.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

mod address;
mod backup;
mod endpoint;
mod founder;
mod inspect;
mod keys;
mod mysql;
mod namespace;
mod postgres;
mod revision;
mod session;
mod settings;
mod sql;
mod tls;

pub use address::DatabaseAddress;
pub use backup::record_backup_time;
pub use founder::{claim_founder_row, release_founder_row};
pub use inspect::inspect;
pub use revision::{is_restored, raise_revision};
pub use settings::database_address;
