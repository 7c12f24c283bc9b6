//! k3s's configuration: the wanted and the current one, and the changes that must wait.

pub mod cluster_files;
pub mod config_file;
pub mod conflicts;
pub mod containerd;
pub mod extra_files;
pub mod held;
pub mod kubelet;
pub mod last_good;
pub mod memory_reserve;
pub mod own;
pub mod permanent;
pub mod place;
pub mod render;
pub mod shutdown;
pub mod spec;
pub mod started;
pub mod unreadable;
