//! What the tests of gossip share.

pub use muster_core::gossip::testing::*;

pub use super::knowledge::MAX_VALUE;
pub use super::pace::Dice;
