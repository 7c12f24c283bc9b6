//! How long each fact has held. This is kept in memory only, so an agent that restarts waits again.

pub(super) mod ages;
mod cluster;
mod departures;
mod joining;
mod progress;
mod terminated;
pub(super) mod vanished;

use std::collections::BTreeMap;

use crate::types::Instant;

pub use ages::Since;
pub use departures::Departures;
pub use joining::Watcher;
pub use terminated::TerminatedPollers;

/// Records when each key first appeared, and forgets the keys that are gone.
fn track_each<K: Ord>(began: &mut BTreeMap<K, Instant>, now: Instant, keys: impl IntoIterator<Item = K>) {
    let aged = keys.into_iter().map(|key| {
        let since = began.get(&key).copied().unwrap_or(now);
        (key, since)
    });
    *began = aged.collect();
}

/// Records since when a fact has held.
pub fn track_since(since: &mut Option<Instant>, now: Instant, holds: bool) {
    *since = holds.then_some(since.unwrap_or(now));
}
