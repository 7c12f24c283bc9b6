//! Two sources of peers that need no search: the configured seeds, and the peers that the ledger remembers.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use muster_core::config::Seed;
use muster_core::discovery::pace::Pace;
use tokio::time::Instant;

use super::answer_cache::{self, AnswerCache};
use super::{Failure, Found, LookupContext, Origin, Source, SourceKind};

const TIMEOUT_PER_NAME: Duration = Duration::from_secs(3);
const MAX_ADDRESSES_PER_NAME: usize = 64;

/// The seeds: literal addresses, and names, which the system's resolver looks up in parallel.
pub(super) struct Static {
    seeds: Vec<Seed>,
    cache: AnswerCache,
}

/// What one lookup of all seeds has found.
#[derive(Default)]
struct SeedAddresses {
    /// The literal addresses, and those of the names that resolved.
    fresh: Vec<SocketAddr>,
    /// The last known addresses of the names that failed.
    cached: Vec<SocketAddr>,
    errors: Vec<String>,
}

impl Static {
    pub(super) fn new(seeds: Vec<Seed>) -> Self {
        Self { seeds, cache: AnswerCache::default() }
    }

    /// Looks up all names in parallel, and updates the cache.
    async fn resolve_seeds(&mut self) -> SeedAddresses {
        let mut found = SeedAddresses::default();
        let mut lookups = tokio::task::JoinSet::new();
        for seed in &self.seeds {
            match seed.clone() {
                Seed::Address(address) => found.fresh.push(address),
                Seed::Name(name, port) => {
                    lookups.spawn(async move {
                        let result = resolve(&name, port).await;
                        (name, port, result)
                    });
                }
            }
        }

        while let Some(lookup) = lookups.join_next().await {
            match lookup {
                Ok((name, port, result)) => self.record_lookup(&name, port, result, &mut found),
                Err(task_error) => found.errors.push(task_error.to_string()),
            }
        }
        found
    }

    /// Adds one name's result to `found`. An answer is cached, and a failure falls back on the cached answer.
    fn record_lookup(
        &mut self,
        name: &str,
        port: u16,
        result: anyhow::Result<Vec<SocketAddr>>,
        found: &mut SeedAddresses,
    ) {
        let cache_key = format!("{name}:{port}");
        match result {
            Ok(resolved) => {
                self.cache.store(&cache_key, &resolved, Instant::now());
                found.fresh.extend(resolved);
            }
            Err(error) => {
                let mut cause = format!("{name}: {error}");
                if let Some((cached, answered_at)) = self.cache.last_answer(&cache_key) {
                    found.cached.extend(cached);
                    cause = answer_cache::stale_answer_note(&cause, answered_at);
                }
                found.errors.push(cause);
            }
        }
    }
}

#[async_trait]
impl Source for Static {
    fn kind(&self) -> SourceKind {
        let pace = Pace {
            timeout: Duration::from_secs(4),
            first_pause: Duration::from_millis(500),
            longest_pause: Duration::from_secs(10),
            settled_pause: Duration::from_secs(60),
        };
        SourceKind { name: "static", origin: Origin::Configured, pace }
    }

    async fn lookup(&mut self, _context: &LookupContext) -> Result<Found, Failure> {
        let SeedAddresses { fresh: mut addresses, cached, mut errors } = self.resolve_seeds().await;

        errors.sort_unstable();
        let error_text = muster_core::types::brief(&errors.join("; "));
        // If only cached addresses are left, report a failure, so that the caller does not take them for fresh.
        if addresses.is_empty() {
            return Err(Failure::new(error_text));
        }
        addresses.extend(cached);
        let note = (!error_text.is_empty()).then_some(error_text);
        Ok(Found { addresses, note, ..Found::default() })
    }
}

async fn resolve(name: &str, port: u16) -> anyhow::Result<Vec<SocketAddr>> {
    let found = tokio::time::timeout(TIMEOUT_PER_NAME, tokio::net::lookup_host((name, port))).await;
    let found = found.with_context(|| format!("no answer within {} s", TIMEOUT_PER_NAME.as_secs()))??;
    Ok(found.take(MAX_ADDRESSES_PER_NAME).collect())
}

/// Returns the peers in the ledger.
pub type LedgerSource = dyn Fn() -> Result<Vec<SocketAddr>, Failure> + Send + Sync;

/// The peers in the ledger. With them a cold start works even if every other source fails.
pub(super) struct LedgerPeers {
    pub(super) read_ledger_peers: Box<LedgerSource>,
}

#[async_trait]
impl Source for LedgerPeers {
    fn kind(&self) -> SourceKind {
        let pace = Pace {
            timeout: Duration::from_secs(4),
            first_pause: Duration::from_secs(1),
            longest_pause: Duration::from_secs(10),
            settled_pause: Duration::from_secs(300),
        };
        SourceKind { name: "remembered", origin: Origin::Remembered, pace }
    }

    async fn lookup(&mut self, _context: &LookupContext) -> Result<Found, Failure> {
        Ok(Found { addresses: (self.read_ledger_peers)()?, ..Found::default() })
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, watch};

    use super::*;

    #[tokio::test]
    async fn a_seed_that_does_not_resolve_any_more_keeps_the_addresses_it_had() {
        let context = LookupContext {
            own_address: "10.0.0.1:7846".parse().unwrap(),
            has_enough_peers: watch::channel(false).1,
            address_sender: mpsc::unbounded_channel().0,
        };
        let (literal, earlier): (SocketAddr, SocketAddr) =
            ("10.0.0.2:1".parse().unwrap(), "10.0.0.3:7846".parse().unwrap());
        // A name that no resolver takes: its label is too long.
        let name = "a".repeat(64);
        let mut source = Static::new(vec![Seed::Address(literal), Seed::Name(name.clone(), 7846)]);
        let found = source.lookup(&context).await.unwrap();
        assert_eq!(found.addresses, [literal]);
        assert!(found.note.unwrap().starts_with(&format!("{name}: ")));
        source.cache.store(&format!("{name}:7846"), &[earlier], Instant::now());
        let found = source.lookup(&context).await.unwrap();
        assert_eq!(found.addresses, [literal, earlier]);
        assert!(found.note.as_ref().unwrap().ends_with("; its answer of 0 s ago is still used"), "{found:?}");
        // Old answers alone are not a new answer, so they keep their age.
        source.seeds.remove(0);
        assert!(source.lookup(&context).await.is_err());
    }
}
