//! The output for people and programs: the status file, its table, the reasons, the log, the decisions, the
//! metrics and the page.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod decisions;
pub mod discarded;
pub mod events;
pub mod file;
pub mod history;
pub mod log;
pub mod metrics;
pub mod page;
mod summary;
mod survival;
mod table;

pub use summary::summary;
pub use table::{status_table, why_text};
