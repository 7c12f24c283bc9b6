//! Access to the system: files, processes, clocks, networks, HTTP and services, and the ledger.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod edge;
#[cfg(any(test, feature = "testing", fuzzing))]
pub mod fuzz;
pub mod ledger;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "it is for tests")]
pub mod manual;
pub mod template;
pub mod wrap;
