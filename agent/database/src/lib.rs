//! Clients of the external databases in which k3s can keep a cluster.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod database;

use muster_config::config;
use muster_core::{identity, types};
use muster_sys::edge;
