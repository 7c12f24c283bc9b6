//! k3s's data directory: its file systems, moving it aside, resetting etcd, and syncing its keys.

pub mod data_mounts;
pub mod discard;
pub mod reset;
pub mod unsynced;
