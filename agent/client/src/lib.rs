//! The commands for a workstation. It also builds for macOS and Windows.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod access;
pub mod cli;

// For the macros in `cli/macros.rs`, which `muster-cli` includes, too.
use self::cli::{output, terminal};
