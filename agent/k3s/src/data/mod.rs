//! k3s's data directory: its file systems, its damage, moving it aside, resetting etcd, and syncing its keys.

pub mod damage;
pub mod data_mounts;
pub mod discard;
pub mod reset;
pub mod unsynced;
pub mod writes;
