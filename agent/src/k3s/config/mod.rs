//! k3s's configuration: the wanted and the current one, and the changes that must wait.

pub(crate) mod cluster_files;
pub(crate) mod config_file;
pub mod containerd;
pub(crate) mod extra_files;
pub(crate) mod file_kinds;
pub mod held;
pub mod last_good;
pub mod own;
pub mod permanent;
pub mod place;
pub mod render;
pub mod spec;
pub mod started;
pub(crate) mod unreadable;
pub mod unsettled;
pub(crate) mod yaml;
