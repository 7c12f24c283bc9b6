//! The releases that stay on disk beside the installed one.

pub mod kept;
pub mod unpacked;
