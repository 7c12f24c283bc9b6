//! The commands for a workstation. It also builds for macOS and Windows.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod access;
pub mod cli;

use muster_config::config;
use muster_core::{decide, gossip, identity, order, profile, types};
use muster_kube::kube;
use muster_report::report;
use muster_sys::{edge, ledger};
