//! The tests of several features at once.

mod declarations;
mod together;
