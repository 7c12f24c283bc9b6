//! Decides whether a restore creates only a copy of a cluster. A copy writes nothing to the store, which
//! stays with the original. A running cluster shows itself by writing heartbeats to the store.

use std::time::Duration;

use muster_backup::store::Store;
use muster_client::cli::runtime;
use muster_core::backup::{HEARTBEAT_SILENCE, Heartbeat};
use muster_sys::edge::clock;

/// Whether the restored cluster is a copy, because the original still runs or the store is read-only here. `recent`
/// is the last heartbeat, if it is so recent that its cluster may still run.
pub(super) fn is_copy(store: &Store, recent: Option<&Heartbeat>) -> anyhow::Result<bool> {
    let cause = if let Some(last) = recent
        && await_new_heartbeat(store, last)?
    {
        "The cluster still runs"
    } else if runtime()?.block_on(store.check()).denies_restore_marker() {
        "These credentials cannot write to the bucket"
    } else {
        return Ok(false);
    };

    paragraph!(
        "\n{cause}, so Muster restores a copy. The copy stores no backups. To give it the folder later, see: \
         muster why"
    );
    Ok(true)
}

/// Waits for a heartbeat newer than `last`, and returns true if one appears before it is overdue.
fn await_new_heartbeat(store: &Store, last: &Heartbeat) -> anyhow::Result<bool> {
    const POLL_INTERVAL: Duration = Duration::from_secs(2);

    let left = HEARTBEAT_SILENCE.saturating_sub(last.age);
    paragraph!("\nMuster waits for up to {} s to see whether that cluster still runs.", left.as_secs());

    let deadline = clock::now() + left;
    runtime()?.block_on(async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if store.read_heartbeat().await?.is_some_and(|now| now.written_unix > last.written_unix) {
                return Ok(true);
            }
            if clock::now() >= deadline {
                return Ok(false);
            }
        }
    })
}
