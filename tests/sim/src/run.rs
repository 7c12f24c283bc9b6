//! Runs many histories on several threads. The totals do not depend on which thread ran which history.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::coverage::Coverage;
use crate::history::{History, Script, run};

/// The totals of many histories.
#[derive(Debug, Default)]
pub struct Totals {
    pub histories: u64,
    /// How many formed a cluster.
    pub formed: u64,
    /// How many lost a majority of their voters' disks.
    pub lost_quorum: u64,
    /// How many had too few machines left.
    pub too_few: u64,
    /// The index of the script, and its violation.
    pub violations: Vec<(usize, String)>,
    /// The indexes of the stuck histories.
    pub stuck: Vec<usize>,
    /// The virtual time until all machines served, in milliseconds so that it can be sorted.
    pub formed_ms: Vec<u64>,
    /// The time from the permanent loss of a server until its replacement, in milliseconds.
    pub filled_ms: Vec<u64>,
    /// The time from a quorate view to the choice, without k3s's own time, in milliseconds.
    pub decided_ms: Vec<u64>,
    pub coverage: Coverage,
    /// The sum of their checksums, where their stories were kept.
    pub checksum: u64,
    /// The CPU time used.
    pub processor: Duration,
}

impl Totals {
    fn record(&mut self, place: usize, mut history: History) {
        if !history.story.is_empty() {
            let turns = std::mem::take(&mut history.turns);
            self.checksum = self.checksum.wrapping_add(turns.of(&history));
        }
        self.histories += 1;
        self.formed += u64::from(history.formed_at.is_some());
        self.lost_quorum += u64::from(history.lost_quorum);
        self.too_few += u64::from(history.too_few);
        self.formed_ms.extend(history.formed_at.map(|seconds| (seconds * 1_000.0) as u64));
        self.filled_ms.extend(&history.filled_ms);
        self.decided_ms.extend(history.decided_ms);
        if let Some(violation) = history.violation {
            self.violations.push((place, violation));
        } else if history.stuck {
            self.stuck.push(place);
        }
        self.coverage.add(&history.coverage);
    }

    pub fn add(&mut self, other: Totals) {
        self.histories += other.histories;
        self.formed += other.formed;
        self.lost_quorum += other.lost_quorum;
        self.too_few += other.too_few;
        self.violations.extend(other.violations);
        self.stuck.extend(other.stuck);
        self.formed_ms.extend(other.formed_ms);
        self.filled_ms.extend(other.filled_ms);
        self.decided_ms.extend(other.decided_ms);
        self.coverage.add(&other.coverage);
        self.checksum = self.checksum.wrapping_add(other.checksum);
        self.processor += other.processor;
        self.violations.sort();
        self.stuck.sort_unstable();
        self.formed_ms.sort_unstable();
        self.filled_ms.sort_unstable();
        self.decided_ms.sort_unstable();
    }

    /// A percentile of the virtual seconds until all machines served.
    pub fn percentile(&self, p: usize) -> Option<f64> {
        percentile(&self.formed_ms, p)
    }

    /// A percentile of the virtual seconds from the permanent loss of a server until its replacement.
    pub fn filled(&self, p: usize) -> Option<f64> {
        percentile(&self.filled_ms, p)
    }

    /// A percentile of the virtual seconds from a quorate view to the choice.
    pub fn decided(&self, p: usize) -> Option<f64> {
        percentile(&self.decided_ms, p)
    }

    /// Whether there was no violation and no stuck history.
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty() && self.stuck.is_empty()
    }
}

fn percentile(sorted_ms: &[u64], p: usize) -> Option<f64> {
    let at = sorted_ms.len().saturating_sub(1) * p / 100;
    sorted_ms.get(at).map(|ms| *ms as f64 / 1_000.0)
}

/// Histories taken by a thread at a time.
const CHUNK: usize = 32;

/// Runs `count` scripts, each built from its index.
pub fn run_all(count: usize, threads: usize, script: &(impl Fn(usize) -> Script + Sync)) -> Totals {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut totals = Totals::default();
        loop {
            let from = next.fetch_add(CHUNK, Ordering::Relaxed);
            if from >= count {
                break;
            }
            for place in from..count.min(from + CHUNK) {
                totals.record(place, run(script(place)));
            }
        }
        totals.processor = thread_time();
        totals
    };
    let mut sum = Totals::default();
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads.max(1)).map(|_| scope.spawn(work)).collect();
        for thread in running {
            match thread.join() {
                Ok(totals) => sum.add(totals),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
    });
    sum
}

/// The CPU time that this thread has used.
fn thread_time() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID)
        .map_or(Duration::ZERO, Duration::from)
}
