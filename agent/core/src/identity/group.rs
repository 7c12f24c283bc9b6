//! The token that a machine was given to join its group of machines: the cluster token, or the worker token,
//! which does not reveal the cluster token. Also derives the keys that each kind of token gives.

use super::keys::{BackupKey, ClusterKeys, KeyRing, SealingKey, WorkerKeys};
use super::token::{self, TokenError, WorkerToken};
use crate::types::Secret;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupToken {
    /// A machine with it can become a server, or add one.
    Cluster(Secret),
    /// A machine with it can only be a worker: it can decrypt neither the servers' data nor a backup.
    Worker(WorkerToken),
}

impl GroupToken {
    pub fn parse(text: &str, allows_worker_token: bool) -> Result<Self, TokenError> {
        if allows_worker_token && token::mentions_worker_token(text) {
            return token::parse_worker(text).map(Self::Worker);
        }
        token::parse(text).map(Self::Cluster)
    }

    pub fn cluster(&self) -> Option<&Secret> {
        match self {
            Self::Cluster(token) => Some(token),
            Self::Worker(_) => None,
        }
    }

    pub fn kind(&self) -> &'static str {
        match self {
            Self::Cluster(_) => "cluster token",
            Self::Worker(_) => "worker token",
        }
    }

    /// Identifies this token. The ID is sent in clear on every datagram and reveals nothing about the token.
    pub fn id(&self, cluster: &str) -> String {
        hex::encode(KeyRing::gossip(cluster, self, None).sealing().id())
    }

    /// The keys of the cluster with this name; none from a worker token.
    pub fn cluster_keys(&self, cluster: &str) -> Option<ClusterKeys> {
        self.cluster().map(|token| ClusterKeys::derive(cluster, token))
    }

    /// The workers' keys, derived from either kind of token.
    pub fn worker_keys(&self, cluster: &str) -> WorkerKeys {
        match self {
            Self::Cluster(token) => {
                WorkerKeys::derive(cluster, &ClusterKeys::derive(cluster, token).worker_token)
            }
            Self::Worker(token) => WorkerKeys::derive(cluster, token),
        }
    }

    /// The key that seals backups; `None` for a worker token.
    pub fn backup_key(&self, cluster: &str) -> Option<BackupKey> {
        self.cluster().map(|token| BackupKey::derive(cluster, token))
    }
}

impl KeyRing {
    /// The keys for gossip between server-eligible nodes. The current token's key encrypts (seals). The previous
    /// token's key also decrypts, if it is given and differs.
    ///
    /// A machine with a worker token takes no part in that gossip. It polls members instead, and encrypts
    /// with the workers' key.
    pub fn gossip(cluster: &str, current: &GroupToken, previous: Option<&Secret>) -> Self {
        let sealing = match current {
            GroupToken::Cluster(token) => SealingKey::for_gossip(cluster, token),
            GroupToken::Worker(token) => WorkerKeys::derive(cluster, token).gossip,
        };
        Self::new(sealing, previous.map(|token| SealingKey::for_gossip(cluster, token)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster_token() -> GroupToken {
        GroupToken::Cluster(Secret::new("correct-horse-battery-staple".into()))
    }

    #[test]
    fn a_worker_token_gives_the_workers_keys_and_no_other() {
        let all = cluster_token().cluster_keys("lab").unwrap();
        let worker = GroupToken::parse(all.worker_token.expose(), true).unwrap();
        let (from_cluster, from_worker) = (cluster_token().worker_keys("lab"), worker.worker_keys("lab"));
        assert_eq!(from_worker.agent_password, all.agent_password);
        assert_eq!(from_worker.gossip, from_cluster.gossip);
        assert_eq!(from_worker.directory, from_cluster.directory);
        assert!(worker.cluster_keys("lab").is_none() && worker.backup_key("lab").is_none());
        assert!(worker.cluster().is_none());
        assert_eq!((cluster_token().kind(), worker.kind()), ("cluster token", "worker token"));
    }

    #[test]
    fn only_a_machine_that_works_alone_takes_a_worker_token() {
        let text = cluster_token().cluster_keys("lab").unwrap().worker_token.expose().to_owned();
        assert_eq!(GroupToken::parse(&text, false), Err(TokenError::Worker));
        assert!(GroupToken::parse(&format!("{text}\r\n"), true).is_ok());
        // A damaged worker token is never accepted as a cluster token.
        for changed in
            [text.to_uppercase(), format!("\"{text}\""), text[..50].into(), format!("token={text}")]
        {
            assert_eq!(GroupToken::parse(&changed, true), Err(TokenError::NotWorker), "{changed}");
            assert_eq!(GroupToken::parse(&changed, false), Err(TokenError::Worker), "{changed}");
        }
        assert_eq!(GroupToken::parse("correct-horse-battery-staple", true), Ok(cluster_token()));
    }
}
