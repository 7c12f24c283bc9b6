//! k3s's data directory: its file systems, moving it aside, and resetting etcd.

pub mod data_mounts;
pub mod discard;
pub mod reset;
