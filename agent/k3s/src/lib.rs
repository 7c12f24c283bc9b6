//! k3s on one machine: its program, files, data and APIs, and its backups.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod backup;
pub mod config;
pub mod k3s;

use muster_core::{decide, founding, gossip, identity, types};
use muster_database::database;
use muster_discovery::discovery;
#[cfg(any(test, feature = "testing", fuzzing))]
use muster_sys::fuzz;
use muster_sys::{edge, ledger};
