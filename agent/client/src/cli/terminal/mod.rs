//! Output for a person at a terminal.

pub mod follow;
pub mod screen;
mod streams;

pub use streams::Terminal;
