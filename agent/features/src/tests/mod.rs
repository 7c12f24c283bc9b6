//! The tests of several features at once.

mod declarations;
mod every_feature;
pub mod fake;
mod runner;
mod together;
mod world;
