//! Muster: identical machines become one highly available k3s cluster, and stay one.
//!
//! This crate is the program: the commands, and everything that touches the world, such as the host, k3s,
//! clouds and backups. `muster-core` makes the decisions, and `muster-gossip` carries the claims.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

mod access;
pub mod adopt;
pub mod backup;
pub mod balance;
pub mod cli;
pub mod config;
pub mod database;
pub mod discovery;
pub mod drill;
pub mod edge;
pub mod engine;
#[cfg(test)]
mod formats;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod host;
pub mod image;
pub mod k3s;
pub mod ledger;
#[cfg(test)]
mod manual;
pub mod report;
mod revisions;

pub use muster_core::{decide, founding, identity, order, profile, types};
pub use muster_gossip as gossip;

/// The commit that this program was built from, where that is known.
pub const COMMIT: Option<&str> = option_env!("MUSTER_COMMIT");
