//! A small client for the Kubernetes API.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod kube;

use muster_config::config;
use muster_core::{decide, k3s, types};
use muster_sys::edge;
