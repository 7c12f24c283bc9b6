//! The service that runs on every machine: it gathers the facts for `muster-core`, and carries out its decisions.
//!
//! It knows the features only as a list of [`engine::driver::Driver`]s, which `muster-drivers` implements.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod adopt;
pub mod balance;
pub mod commit;
pub mod drill;
pub mod engine;
pub mod migration;
pub mod revisions;
