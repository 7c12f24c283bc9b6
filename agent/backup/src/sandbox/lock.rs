//! Lets one process at a time use a sandbox. A second one would stop the first one's k3s and delete its data, and
//! a good backup would then count as bad.

use std::io::{Write as _, stderr};
use std::path::Path;
use std::time::Duration;

use muster_sys::edge::fs::{self, FsError};

const WAIT_SECONDS: u32 = 300;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxLockError {
    #[error("another test still uses the sandbox after {WAIT_SECONDS} s")]
    Busy,
    #[error(transparent)]
    File(#[from] FsError),
}

/// Waits until the sandbox of this service is free. It stays locked until the lock is dropped.
pub(crate) async fn lock_sandbox(state_dir: &Path, service: &str) -> Result<fs::FileLock, SandboxLockError> {
    fs::create_directory(state_dir, 0o700)?;
    let path = state_dir.join(format!("{service}.lock"));

    for second in 0..WAIT_SECONDS {
        if let Some(lock) = fs::try_lock_file(&path)? {
            return Ok(lock);
        }

        if second == 0 {
            // Standard error reaches both the user of a command and the log of Muster's service.
            let _ = writeln!(stderr(), "Another test uses the sandbox. Waiting for up to {WAIT_SECONDS} s.");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Err(SandboxLockError::Busy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_second_test_waits_until_the_first_has_ended() {
        let state = tempfile::tempdir().unwrap();
        let first = lock_sandbox(state.path(), "drill").await.unwrap();

        let mut second = std::pin::pin!(lock_sandbox(state.path(), "drill"));
        assert!(tokio::time::timeout(Duration::from_secs(60), &mut second).await.is_err());

        drop(first);
        second.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_test_that_hangs_is_reported_and_blocks_only_its_own_sandbox() {
        let state = tempfile::tempdir().unwrap();
        let _hanging = lock_sandbox(state.path(), "drill").await.unwrap();

        assert!(matches!(lock_sandbox(state.path(), "drill").await, Err(SandboxLockError::Busy)));
        lock_sandbox(state.path(), "rehearsal").await.unwrap();
    }
}
