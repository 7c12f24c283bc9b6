//! Whether this machine has room for one more scenario.

use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::wait;

/// This many scenarios run regardless of the load.
const FEWEST: usize = 3;
/// How long the CPU load is sampled before another scenario starts. By then the previous one is booting its
/// hosts.
const WATCHED: Duration = Duration::from_secs(3);
/// A first short sample, which is enough if the processors are [`IDLE`].
const GLANCE: Duration = Duration::from_secs(1);
const IDLE: f64 = 0.5;
/// The highest CPU load at which another scenario starts.
const BUSY: f64 = 0.85;
/// Memory that must be left, in KiB.
const MEMORY: u64 = 2 * 1024 * 1024;

/// Lets scenarios begin one after the other, as the load allows.
#[derive(Debug, Default)]
pub struct Room {
    running: AtomicUsize,
    turn: Mutex<()>,
}

/// The slot of a running scenario. Dropping it frees the slot.
#[derive(Debug)]
pub struct Place<'a>(&'a AtomicUsize);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Room {
    /// Waits until there is room, or nothing left to begin.
    pub fn enter(&self, is_over: impl Fn() -> bool) -> Place<'_> {
        let turn = self.turn.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        while self.running.load(Ordering::Relaxed) >= FEWEST && !is_over() && !wait::stopping() {
            let before = processors();
            let has_room = |time: Duration, most: f64| {
                std::thread::sleep(time);
                busy(before, processors()) < most && memory() > MEMORY
            };
            if has_room(GLANCE, IDLE) || has_room(WATCHED - GLANCE, BUSY) {
                break;
            }
        }
        self.running.fetch_add(1, Ordering::Relaxed);
        drop(turn);
        Place(&self.running)
    }
}

/// The busy and the total CPU time since the machine started. Low-priority (`nice`) programs do not count as
/// busy.
fn processors() -> (u64, u64) {
    parse(&fs::read_to_string("/proc/stat").unwrap_or_default())
}

fn parse(stat: &str) -> (u64, u64) {
    let line = stat.lines().next().unwrap_or_default();
    let times: Vec<u64> = line.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    // user, nice, system, idle, iowait, irq, softirq, steal
    let free: u64 = [1, 3, 4].iter().filter_map(|at| times.get(*at)).sum();
    let all = times.iter().sum();
    (all - free, all)
}

#[expect(clippy::cast_precision_loss, reason = "ticks of a few seconds")]
fn busy(before: (u64, u64), after: (u64, u64)) -> f64 {
    (after.0 - before.0) as f64 / (after.1 - before.1).max(1) as f64
}

/// The available memory, in KiB.
fn memory() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse().ok()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_gives_way_counts_as_free() {
        let before = parse("cpu  100 50 100 700 50 0 0 0 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n");
        assert_eq!(before, (200, 1_000));
        let after = parse("cpu  120 110 110 710 50 0 0 0 0 0\n");
        assert!((busy(before, after) - 0.3).abs() < 1e-9);
    }

    #[test]
    fn the_first_ones_wait_for_nothing() {
        let room = Room::default();
        let places: Vec<Place<'_>> = (0..FEWEST).map(|_| room.enter(|| false)).collect();
        let late = room.enter(|| true);
        drop((places, late));
        assert_eq!(room.running.load(Ordering::Relaxed), 0);
    }
}
