//! Applies a rotation of the token to the configured one.

use muster_core::identity::GroupToken;
use muster_core::types::{Known, Secret};
use muster_sys::edge::fs;

use super::token_reader::TokenReader;
use crate::problem::ConfigError;
use crate::token::next_token_file;

/// Replaces the `configured` token if the cluster has rotated it since. While a rotation is under way, returns the
/// second token that is accepted.
pub(super) fn follow_rotation(tokens: &mut TokenReader<'_>, configured: &mut GroupToken) -> Option<Secret> {
    match configured {
        GroupToken::Cluster(token) => {
            let next =
                read_next_token(tokens, &next_token_file::FILE).filter(|next| next.supersedes(token))?;
            let (current, also_accepted) = next.tokens();
            *token = current;
            also_accepted
        }
        GroupToken::Worker(token) => {
            let next =
                read_next_token(tokens, &next_token_file::WORKER_FILE).filter(|next| next.replaces(token))?;
            *token = next.token;
            None
        }
    }
}

fn read_next_token<T>(tokens: &mut TokenReader<'_>, file: &fs::state::StateFile<T>) -> Option<T> {
    let state = tokens.places.under_root(tokens.merged.state_dir());
    file.read(&state).into_result().unwrap_or_else(|unread| {
        // Report the error only if the file is known to exist, so that users who cannot read the state directory
        // can still run commands.
        if let Known::Yes(()) = fs::known_there(&file.path(&state)) {
            tokens.fingerprint.watch(&file.path(&state));
            tokens.problems.push(ConfigError::NextToken { unread, advice: file.advice });
        }
        None
    })
}
