//! The worker token that replaces the configured one after a rotation, as a worker received it from a server. A
//! worker token is the weaker token of machines that never become servers.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::identity::token::{self, WorkerToken};
use crate::identity::{ClusterKeys, successor};
use crate::types::Secret;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NextWorkerToken {
    pub token: WorkerToken,
    /// The digests of the older worker tokens. A configured token that is not among them is newer, and is used instead.
    replaces: BTreeSet<String>,
}

/// The serialised form, stored on disk and sent sealed from a server to a worker.
#[derive(Serialize, Deserialize)]
struct Serialised<T> {
    token: T,
    replaces: BTreeSet<String>,
}

impl NextWorkerToken {
    /// The worker token of a cluster token.
    pub fn derive(cluster: &str, cluster_token: &Secret) -> Self {
        let mut replaces = BTreeSet::new();
        // A cluster token contains its predecessors. The first entry is the current token.
        for older in successor::password_sources(cluster_token).iter().skip(1) {
            replaces.insert(ClusterKeys::derive(cluster, older).worker_token.digest());
        }
        Self { token: ClusterKeys::derive(cluster, cluster_token).worker_token, replaces }
    }

    pub fn parse(text: &[u8]) -> Option<Self> {
        let Serialised::<String> { token, replaces } = serde_json::from_slice(text).ok()?;
        Some(Self { token: token::parse_worker(Secret::new(token).expose()).ok()?, replaces })
    }

    /// Serialises the token. The result is as secret as the token.
    pub fn text(&self) -> Zeroizing<Vec<u8>> {
        let text = Serialised { token: self.token.expose(), replaces: self.replaces.clone() };
        // Reserve 256 bytes for the token and 64 for each digest: a growing buffer leaves copies in memory.
        let mut bytes = Zeroizing::new(Vec::with_capacity(256 + 64 * self.replaces.len()));
        let written = serde_json::to_writer(&mut *bytes, &text);
        debug_assert!(written.is_ok(), "it is text");
        bytes
    }

    pub fn replaces(&self, other: &WorkerToken) -> bool {
        self.replaces.contains(&other.digest())
    }

    /// Adds the tokens that `earlier` replaced. This is needed because a cluster token forgets its oldest
    /// predecessors, while a worker's token file may never be updated.
    pub fn inherit(&mut self, earlier: Self) {
        if self.replaces(&earlier.token) {
            self.replaces.extend(earlier.replaces);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_rotations(count: u8) -> NextWorkerToken {
        let mut token = Secret::new("correct-horse-battery-staple".to_owned());
        for round in 0..count {
            token = successor::next_with_passwords(&token, [round; 32]).unwrap();
        }
        NextWorkerToken::derive("lab", &token)
    }

    #[test]
    fn it_replaces_only_older_tokens_and_has_nothing_of_the_cluster_token() {
        let next = after_rotations(2);
        let replaced = [0, 1, 2, 3].map(|count| next.replaces(&after_rotations(count).token));
        assert_eq!(replaced, [true, true, false, false]);

        assert_eq!(NextWorkerToken::parse(&next.text()), Some(next.clone()));
        let text = String::from_utf8(next.text().to_vec()).unwrap();
        assert!(!text.contains("horse") && !text.contains("0101"), "{text}");
    }

    #[test]
    fn a_token_file_that_never_changes_stays_replaced() {
        let configured = after_rotations(1).token;
        assert!(!after_rotations(30).replaces(&configured), "the cluster token has forgotten it");

        let mut saved = after_rotations(2);
        for count in 3..=30 {
            let mut next = after_rotations(count);
            next.inherit(saved);
            saved = next;
        }
        assert!(saved.replaces(&configured));
    }
}
