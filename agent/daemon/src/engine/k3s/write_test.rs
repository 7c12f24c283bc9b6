//! Tests in the background whether the disk of k3s's data still takes writes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_k3s::data::writes::find_write_failure;

use crate::engine::tasks::{Output, Sensor};

const INTERVAL: Duration = Duration::from_secs(20);

pub(super) struct WriteTest(PathBuf);

impl WriteTest {
    /// It writes through PID 1's root, because the sandbox of Muster's unit makes some writable directories read-only.
    pub(super) fn new(data_dir: &Path) -> Self {
        Self(Path::new("/proc/1/root").join(data_dir.strip_prefix("/").unwrap_or(data_dir)))
    }
}

impl Sensor for WriteTest {
    /// Whether the disk has refused the write.
    type Reading = bool;

    async fn read(&mut self, output: &Output<bool>) -> Duration {
        let directory = self.0.clone();
        if let Ok(failure) = tokio::task::spawn_blocking(move || find_write_failure(&directory)).await {
            output.publish(failure.is_some());
        }
        INTERVAL
    }
}
