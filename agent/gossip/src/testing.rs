//! Shared helpers for the gossip tests.

pub use super::knowledge::MAX_VALUE;
pub use super::pace::Dice;
