//! What people and programs read about a cluster: screens, page, metrics and logs.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod report;

use muster_config::config;
use muster_core::{decide, founding, gossip, types};
use muster_sys::{edge, ledger};
