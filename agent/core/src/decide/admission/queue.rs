//! The lock under which one planned operation runs at a time.
//!
//! The lock is neither stored nor sent. Each feature derives its operation's state from the claims, and the operation
//! that has begun holds the lock. An operation that has not begun delays no other while it waits. Only servers use the
//! lock, because agents follow what their servers have begun.

use std::time::Duration;

use crate::decide::features;
use crate::decide::observed::Observed;
use crate::types::{Instant, Known, PlannedOperation, QueueEntry, QueueState, Why};

/// An operation gives up the lock after this time without progress. A trial of k3s takes half as long at most.
pub const STALL_LIMIT: Duration = Duration::from_secs(600);

/// The cluster's queue. The holder of the lock comes first, because entries sort by their state.
pub fn list(seen: &Observed) -> Vec<QueueEntry> {
    let mut queue = list_reported(seen);
    for entry in &mut queue {
        if entry.state == QueueState::Running && seen.restart.stalled.contains(&entry.operation) {
            entry.state = QueueState::Blocked;
        }
    }
    queue.sort();

    // If several operations have begun, only the first keeps running.
    for entry in queue.iter_mut().skip(1) {
        if entry.state == QueueState::Running {
            entry.state = QueueState::Waiting;
        }
    }
    queue
}

fn list_reported(seen: &Observed) -> Vec<QueueEntry> {
    let mut reported = Vec::new();
    for answer in features::list_planned_operations(seen) {
        reported.extend(answer.yes().copied());
    }
    reported.sort();
    reported
}

/// Why the operation `asking` must wait for the lock. If `asking` is `None`, any holder is a reason to wait.
pub(super) fn find_holder(seen: &Observed, asking: Option<PlannedOperation>) -> Known<Why> {
    for entry in list(seen) {
        if entry.holds_lock() && Some(entry.operation) != asking {
            return Known::Yes(entry.operation.explain_wait());
        }
    }
    for answer in features::list_planned_operations(seen) {
        if let Known::Unknown(unread) = answer {
            return Known::Unknown(unread);
        }
    }
    Known::Absent
}

/// Detects a holder of the lock that makes no progress. The timer is in memory, so a restart of Muster resets it.
#[derive(Debug, Default)]
pub struct StallTimer {
    holder: Option<Holder>,
    stalled: Vec<QueueEntry>,
}

/// The holder of the lock, as it was at its last progress.
#[derive(Debug, Clone, Copy)]
struct Holder {
    entry: QueueEntry,
    progressed_at: Instant,
}

impl StallTimer {
    /// Advances the timer. Returns the operations that have stalled, and have made no progress since.
    pub fn observe(&mut self, seen: &Observed) -> Vec<PlannedOperation> {
        let queue = list_reported(seen);
        self.stalled.retain(|entry| has_made_no_progress(entry, &queue));
        self.holder = self.holder.filter(|holder| has_made_no_progress(&holder.entry, &queue));

        if let Some(holder) = self.holder
            && holder.entry.state == QueueState::Running
            && seen.age(holder.progressed_at) >= STALL_LIMIT
        {
            self.stalled.push(holder.entry);
        }
        let stalled = Vec::from_iter(self.stalled.iter().map(|entry| entry.operation));

        // The timer starts again if the lock has changed hands, or if progress has cleared the holder above.
        let current = queue.iter().find(|entry| entry.holds_lock() && !stalled.contains(&entry.operation));
        let timed_operation = self.holder.map(|holder| holder.entry.operation);
        if current.map(|entry| entry.operation) != timed_operation {
            self.holder = current.map(|&entry| Holder { entry, progressed_at: seen.now });
        }
        stalled
    }
}

/// Whether an operation is still queued, and has made no progress. Progress is a new state or a lower `machines_left`.
/// A higher count is not progress: it rises when a machine returns.
fn has_made_no_progress(earlier: &QueueEntry, queue: &[QueueEntry]) -> bool {
    queue.iter().any(|current| {
        current.operation == earlier.operation
            && current.state == earlier.state
            && current.machines_left >= earlier.machines_left
    })
}
