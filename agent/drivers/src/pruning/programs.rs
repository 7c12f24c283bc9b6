//! Finds and deletes the binaries that earlier releases of k3s have unpacked into the data directory.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use muster_k3s::upgrade::unpacked::{SETTLE_TIME, list_unused, remove_unused};
use muster_sys::edge::{clock, fs};
use tokio::task::spawn_blocking;

use muster_daemon::engine::tasks::{Output, Sensor};

const SEARCH_INTERVAL: Duration = Duration::from_secs(600);

/// An upgrade of k3s before this time is settled, so no rollback needs the old binaries. It is `SETTLE_TIME` ago, or
/// the boot if that is later.
fn compute_settled_unix() -> i64 {
    let settle_time = clock::since_boot().min(SETTLE_TIME);
    clock::wall_seconds().saturating_sub_unsigned(settle_time.as_secs())
}

pub(super) struct ProgramSearch {
    pub(super) data_dir: PathBuf,
}

impl Sensor for ProgramSearch {
    /// Whether any unpacked release is unused.
    type Reading = bool;
    const DELAY: Duration = SEARCH_INTERVAL;

    async fn read(&mut self, output: &Output<bool>) -> Duration {
        let data_dir = self.data_dir.clone();
        let search = move || list_unused(&data_dir, &fs::on_host("/proc"), compute_settled_unix());
        if let Ok(unused) = spawn_blocking(search).await {
            output.publish(!unused.is_empty());
        }
        SEARCH_INTERVAL
    }
}

/// Checks again which unpacked releases are unused, and deletes them.
pub(super) async fn delete_unused(data_dir: PathBuf) -> anyhow::Result<()> {
    let deletion = move || remove_unused(&data_dir, &fs::on_host("/proc"), compute_settled_unix());
    let removed = spawn_blocking(deletion).await?.context("old programs of k3s could not be deleted")?;
    tracing::info!(?removed, "programs of old releases of k3s were deleted");
    Ok(())
}
