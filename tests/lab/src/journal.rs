//! Times in the hosts' journals.

use anyhow::Result;
use nix::time::{ClockId, clock_gettime};

/// The current time on the clock of the hosts' journals, in seconds.
///
/// # Errors
/// The kernel has no such clock.
pub fn now() -> Result<f64> {
    Ok(std::time::Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?).as_secs_f64())
}

/// The times of the lines that contain a text.
pub fn times(journal: &str, text: &str) -> impl Iterator<Item = f64> {
    let time = |line: &str| line.strip_prefix('[')?.split(']').next()?.trim().parse().ok();
    journal.lines().filter(move |line| line.contains(text)).filter_map(time)
}
