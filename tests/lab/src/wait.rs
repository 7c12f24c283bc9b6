//! Waits for a condition with a deadline, and gives up when the user interrupts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{SigSet, Signal};

/// The time ran out. It is the only failure that a busy machine can excuse.
#[derive(Debug, thiserror::Error)]
#[error("not within {:.0} s: {what}", .waited.as_secs_f64())]
pub struct Timeout {
    pub what: String,
    pub waited: Duration,
}

static STOP: AtomicBool = AtomicBool::new(false);

/// Whether the user asked to stop (Ctrl-C or SIGTERM).
pub fn stopping() -> bool {
    STOP.load(Ordering::Relaxed)
}

/// Turns the first Ctrl-C into a request that every wait notices, so that cleanup runs. A second one ends the
/// program at once. Must be called before any thread is spawned.
///
/// # Errors
/// The signals cannot be blocked.
pub fn catch_interrupts() -> Result<()> {
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGINT);
    signals.add(Signal::SIGTERM);
    signals.thread_block().context("block the signals")?;
    std::thread::spawn(move || {
        while signals.wait().is_ok() {
            if STOP.swap(true, Ordering::Relaxed) {
                std::process::exit(130);
            }
            eprintln!("stopping: removing what was made (once more to stop at once)");
        }
    });
    Ok(())
}

/// For how long programs of this machine have waited for a processor since it booted; zero where the kernel
/// does not count it.
fn crowded() -> Duration {
    let text = std::fs::read_to_string("/proc/pressure/cpu").unwrap_or_default();
    let total =
        text.lines().find_map(|line| line.strip_prefix("some ")?.rsplit_once("total=")?.1.parse().ok());
    Duration::from_micros(total.unwrap_or_default())
}

/// Calls `look` every `every` until it returns a value. On a busy machine it waits longer: time in which
/// programs waited for a processor does not count, up to twice the limit.
///
/// # Errors
/// `look` fails, the user interrupts, or there is no value `within` the time. A timeout names `what`.
pub fn until<T>(
    what: &str,
    within: Duration,
    every: Duration,
    mut look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let (began, crowded_before) = (Instant::now(), crowded());
    loop {
        if let Some(found) = look()? {
            return Ok(found);
        }
        if stopping() {
            bail!("stopped by hand while waiting for: {what}");
        }
        let longer = crowded().saturating_sub(crowded_before).min(within * 2);
        let left = (within + longer).saturating_sub(began.elapsed());
        if left.is_zero() {
            bail!(Timeout { what: what.to_owned(), waited: began.elapsed() });
        }
        std::thread::sleep(every.min(left));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_ends_with_what_was_found_or_names_what_was_not() {
        let mut left = 3;
        let every = Duration::from_millis(1);
        let found = until("three", Duration::from_secs(5), every, || {
            left -= 1;
            Ok((left == 0).then_some("here"))
        });
        assert_eq!(found.unwrap(), "here");
        let error = until::<()>("a wonder", Duration::from_millis(5), every, || Ok(None)).unwrap_err();
        assert!(error.to_string().contains("a wonder"), "{error}");
    }
}
