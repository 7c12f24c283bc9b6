//! Files that hold the cluster token.

pub mod next_token_file;
pub mod token_file;
