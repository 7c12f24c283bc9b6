//! The scenes that the tests of the core and of the features share.

#![allow(clippy::unwrap_used, reason = "only tests run this")]

mod departure;
mod scenes;
#[cfg(test)]
pub(crate) mod stand_in;
mod turn;
pub mod upgrade;

pub use crate::config::testing::settings;
pub use departure::*;
pub use scenes::*;
pub use turn::*;
