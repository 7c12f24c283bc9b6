//! Prepares and examines the machine below k3s, and seals images of it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod host;
pub mod image;

use muster_core::{decide, gossip, identity, profile, types};
use muster_k3s::{config, k3s};
#[cfg(any(test, feature = "testing", fuzzing))]
use muster_sys::fuzz;
#[cfg(test)]
use muster_sys::manual;
use muster_sys::{edge, ledger};
