//! Backups of the cluster: etcd's snapshot and the configuration of k3s and Muster, encrypted with a key from
//! the cluster token, on the disks of several machines.
//!
//! A serving server takes a snapshot, checks it, and packs it into its backup directory. It then announces the
//! backup in its claim. Other machines fetch a copy, and announce that too.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod dir;
pub mod drill;
pub mod exchange;
pub mod find;
mod host_paths;
pub mod make;
pub mod moved_volumes;
pub mod pack;
pub mod rehearsal;
pub mod rehearse;
pub mod rule;
pub mod sandbox;
pub mod sizes;
pub mod snapshot;
pub mod store;
pub mod verify;

pub use dir::BackupDir;
pub use find::Finder;
pub use make::BackupMaker;
pub use pack::{BackupHeader, Manifest, PackError, Reason};
