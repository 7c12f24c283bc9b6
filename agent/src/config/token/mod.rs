//! Files that hold the cluster token.

pub mod next_token_file;
pub(super) mod token_file;
