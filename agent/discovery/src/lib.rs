//! Finds the addresses of other machines, and talks to clouds.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod discovery;

use muster_config::config;
use muster_core::{decide, founding, types};
use muster_gossip as gossip;
use muster_sys::edge;
