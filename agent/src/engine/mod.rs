//! The real world behind the loop of [`muster_core::engine`].

pub mod real;
pub(crate) mod requests;

pub use muster_core::engine::*;
