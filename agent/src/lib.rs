//! Muster: identical machines become one highly available k3s cluster, and stay one.
//!
//! This crate has the commands, and the engine that gathers the facts for `muster-core` and carries out its
//! decisions. The other crates each handle one outside system, such as k3s, Kubernetes or the host.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod adopt;
pub mod balance;
pub mod cli;
pub mod drill;
pub mod engine;
pub mod features;
pub mod footprint;
#[cfg(test)]
mod formats;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
#[cfg(test)]
mod manual;
mod migration;
mod revisions;

/// The commit that this program was built from, where that is known.
pub const COMMIT: Option<&str> = option_env!("MUSTER_COMMIT");
