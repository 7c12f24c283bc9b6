//! The k3s releases that stay on disk next to the installed one, and their unpacked programs.

pub mod kept;
pub mod unpacked;
