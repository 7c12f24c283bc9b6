//! Files that hold the cluster token.

pub mod next_token_file;
pub(crate) mod token_file;
