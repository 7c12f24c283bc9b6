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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tasks::Probe;
    use crate::engine::testing::{put_file, with_engine};

    #[test]
    fn the_interval_doubles_until_k3s_writes_a_key() {
        with_engine(async |real, _| {
            let (mut sync, output) =
                (FileSync::new(&real.k3s.paths), Probe::<FileSync>::new(&real.wake).output);
            for milliseconds in [250, 500, 1_000, 2_000, 4_000, 8_000, 8_000] {
                assert_eq!(sync.read(&output).await, Duration::from_millis(milliseconds));
            }
            put_file(real.k3s.paths.data_dir.join("server/tls/new.key"), "a key");
            assert_eq!(sync.read(&output).await, MIN_INTERVAL);
        });
    }
}
