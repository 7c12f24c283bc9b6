//! Tells whether the machine was too busy for a drill (a test restore of a backup), which runs at the lowest
//! priority.

use std::path::Path;
use std::time::Duration;

use muster_core::types::Instant;
use muster_sys::edge::{clock, fs};

/// The shortest of k3s's timeouts. A drill that fails sooner has not failed because of the load.
const SHORTEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The unit of `/proc/stat`.
const TICK_MILLIS: u64 = 10;

/// The machine's counters at one moment, summed over its processors.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Load {
    at: Instant,
    idle: Duration,
    waiting_for_disk: Duration,
}

impl Load {
    pub(super) fn read() -> Self {
        let text = fs::known_text(Path::new("/proc/stat")).assume_absent("the machine then counts as busy");
        Self::parse(&text.unwrap_or_default(), clock::now())
    }

    fn parse(text: &str, at: Instant) -> Self {
        let read_column = |column: usize| {
            let ticks = text.split_whitespace().nth(column).and_then(|ticks| ticks.parse::<u64>().ok());
            Duration::from_millis(ticks.unwrap_or_default().saturating_mul(TICK_MILLIS))
        };
        // The first line is "cpu user nice system idle iowait ...".
        Self { at, idle: read_column(4), waiting_for_disk: read_column(5) }
    }

    /// Whether, since `start`, less than half a processor was idle on average, or I/O wait took over half of the
    /// time.
    pub(super) fn was_starved_since(&self, start: &Self) -> bool {
        let elapsed = self.at - start.at;
        let idle = self.idle.saturating_sub(start.idle);
        let waiting_for_disk = self.waiting_for_disk.saturating_sub(start.waiting_for_disk);

        elapsed >= SHORTEST_TIMEOUT && (idle < elapsed / 2 || waiting_for_disk > elapsed / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_drill_on_a_busy_machine_was_starved() {
        let start = Load::parse("cpu  900 5 70 1000 20 0 3 0 0 0\ncpu0 1 2 3 4 5", Instant::ZERO);
        let was_starved = |seconds, idle_seconds: u64, disk_seconds: u64| {
            let line = format!(
                "cpu  9999 5 70 {} {} 0 3 0 0 0",
                1_000 + idle_seconds * 100,
                20 + disk_seconds * 100
            );
            Load::parse(&line, Instant::from_secs(seconds)).was_starved_since(&start)
        };

        assert!(was_starved(300, 10, 0));
        assert!(was_starved(300, 900, 200));
        assert!(!was_starved(300, 400, 10));
        assert!(!was_starved(20, 0, 0));
        assert!(Load::parse("", Instant::from_secs(300)).was_starved_since(&Load::default()));
    }
}
