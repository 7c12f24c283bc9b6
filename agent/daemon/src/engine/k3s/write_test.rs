//! Tests in the background whether the disk of k3s's data still takes writes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::types::Instant;
use muster_k3s::data::writes::find_write_failure;
use muster_sys::edge::{clock, os};

use crate::engine::tasks::{Output, Sensor};

const INTERVAL: Duration = Duration::from_secs(20);

pub(super) struct WriteTest(PathBuf);

impl WriteTest {
    /// It writes through PID 1's root, because the sandbox of Muster's unit makes some writable directories read-only.
    pub(super) fn new(data_dir: &Path) -> Self {
        Self(Path::new("/proc/1/root").join(data_dir.strip_prefix("/").unwrap_or(data_dir)))
    }
}

/// The latest test that has ended. While a test hangs, the previous result stays, and grows old.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WriteResult {
    pub(super) is_refused: bool,
    is_full: bool,
    ended_at: Option<Instant>,
}

impl WriteResult {
    /// Fails if the disk is full, or if the test hangs. A refusal has its own warning.
    pub(super) fn check(self, now: Instant) -> Result<(), String> {
        match self.ended_at {
            Some(at) if now - at <= 2 * INTERVAL && self.is_full => Err("it is full".to_owned()),
            Some(at) if now - at <= 2 * INTERVAL => Ok(()),
            _ => Err("a test write hangs".to_owned()),
        }
    }
}

impl Sensor for WriteTest {
    type Reading = WriteResult;

    async fn read(&mut self, output: &Output<WriteResult>) -> Duration {
        let directory = self.0.clone();
        let test = move || (find_write_failure(&directory).is_some(), os::is_full(&directory));
        // It has no timeout, because each further attempt would block another thread.
        if let Ok((is_refused, is_full)) = tokio::task::spawn_blocking(test).await {
            let result = WriteResult { is_refused, is_full, ended_at: Some(clock::now()) };
            output.update(|last| std::mem::replace(last, result).is_refused != is_refused);
        }
        INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_good_result_does_not_outlast_a_test_that_hangs() {
        let passed = WriteResult { ended_at: Some(Instant::from_secs(100)), ..WriteResult::default() };
        assert_eq!(passed.check(Instant::from_secs(125)), Ok(()));
        assert!(passed.check(Instant::from_secs(141)).is_err());
        assert!(WriteResult::default().check(Instant::ZERO).is_err());
        assert!(WriteResult { is_full: true, ..passed }.check(Instant::from_secs(100)).is_err());
    }
}
