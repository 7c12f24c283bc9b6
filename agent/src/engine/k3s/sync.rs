//! Flushes k3s's keys and programs to disk soon after k3s has written them, so that they survive a power cut.

use std::time::Duration;

use muster_k3s::Paths;
use muster_k3s::data::unsynced::Synced;

use crate::engine::tasks::{Output, Sensor};

/// The interval after a change. It doubles while nothing changes.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(8);

pub(super) struct FileSync {
    paths: Paths,
    synced: Synced,
    interval: Duration,
}

impl FileSync {
    pub(super) fn new(paths: &Paths) -> Self {
        Self { paths: paths.clone(), synced: Synced::default(), interval: MIN_INTERVAL }
    }
}

impl Sensor for FileSync {
    type Reading = ();

    async fn read(&mut self, _: &Output<()>) -> Duration {
        let (paths, mut synced) = (self.paths.clone(), std::mem::take(&mut self.synced));
        let pass = tokio::task::spawn_blocking(move || (synced.catch_up(&paths), synced));
        let (flushed_count, synced) = pass.await.unwrap_or_default();
        self.synced = synced;
        self.interval = if flushed_count > 0 { MIN_INTERVAL } else { MAX_INTERVAL.min(self.interval * 2) };
        self.interval
    }
}
