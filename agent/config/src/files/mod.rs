//! The files that people give to k3s: their kinds, places and content. `muster user-data` and `muster config`
//! check them here.

pub mod content;
pub mod file_kinds;
mod registries;
pub mod secrets;
pub mod yaml;
