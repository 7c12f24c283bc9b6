//! Clocks, random bytes and task spawning, for this crate and for the rest of Muster.

use std::pin::Pin;
use std::time::Duration;

use muster_core::types::Instant;
use nix::time::{ClockId, clock_gettime};
use ring::rand::{SecureRandom, SystemRandom};
use tokio::task::JoinHandle;

/// Time since boot, suspended time included; it never jumps, whatever the wall clock does.
pub fn since_boot() -> Duration {
    // The call fails only for an unknown clock id or a bad pointer: neither can happen with this constant.
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}

/// The present instant, by the clock of [`since_boot`].
pub(crate) fn now() -> Instant {
    Instant::from_origin(since_boot())
}

/// Milliseconds since 1970.
pub fn wall_milliseconds() -> i64 {
    clock_gettime(ClockId::CLOCK_REALTIME)
        .map_or(0, |time| time.tv_sec() * 1_000 + time.tv_nsec() / 1_000_000)
}

/// Random bytes from the kernel.
///
/// # Errors
/// Fails if the kernel returns none. The caller must not continue with predictable bytes.
pub fn random<const N: usize>() -> std::io::Result<[u8; N]> {
    let mut bytes = [0_u8; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| std::io::Error::other("the kernel gave no random bytes"))?;
    Ok(bytes)
}

/// `tokio::spawn` with a boxed future. This saves time in each build, because tokio's task code is otherwise compiled
/// again for each type of future.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(work) as Pin<Box<dyn Future<Output = T> + Send>>)
}
