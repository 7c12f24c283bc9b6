//! Clocks, random bytes and tasks on systems other than Linux, where Muster is only a command-line client.

#![expect(clippy::disallowed_methods, reason = "this is the edge that everybody else must use")]

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use ring::rand::{SecureRandom, SystemRandom};
pub use tokio::spawn;

/// Counts from the first call instead of the boot. That is enough, because no other process sees this clock.
pub fn since_boot() -> Duration {
    static FIRST_CALL: LazyLock<Instant> = LazyLock::new(Instant::now);
    FIRST_CALL.elapsed()
}

pub fn wall_milliseconds() -> i64 {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
}

pub fn random<const N: usize>() -> std::io::Result<[u8; N]> {
    let mut bytes = [0_u8; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| std::io::Error::other("the system gave no random bytes"))?;
    Ok(bytes)
}
