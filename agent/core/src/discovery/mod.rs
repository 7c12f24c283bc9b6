//! The timing of discovery.

pub mod pace;
