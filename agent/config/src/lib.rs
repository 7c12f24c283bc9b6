//! Reads and checks the settings of a machine, from files, environment and flags.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod config;

use muster_core::{database, decide, founding, gossip, identity, profile, types};
#[cfg(any(test, feature = "testing", fuzzing))]
use muster_sys::fuzz;
#[cfg(test)]
use muster_sys::manual;
use muster_sys::{edge, ledger};
