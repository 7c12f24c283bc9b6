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
        if entry.state == QueueState::Running && seen.heal.restart.stalled.contains(&entry.operation) {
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
    /// The holder as it was at its last progress, and when that was.
    holder: Option<(QueueEntry, Instant)>,
    stalled: Vec<QueueEntry>,
}

impl StallTimer {
    /// Returns the operations that have stalled, and have not advanced since.
    pub fn observe(&mut self, seen: &Observed) -> Vec<PlannedOperation> {
        let mut queue = list_reported(seen);
        // Progress clears the holder, so that its timer starts again below.
        self.holder.take_if(|(entry, _)| !has_made_no_progress(entry, &queue));
        if let Some((entry, since)) = self.holder
            && entry.state == QueueState::Running
            && seen.age(since) >= STALL_LIMIT
        {
            self.stalled.push(entry);
        }
        self.stalled.retain(|entry| has_made_no_progress(entry, &queue));
        let stalled = Vec::from_iter(self.stalled.iter().map(|entry| entry.operation));

        queue.retain(|entry| entry.holds_lock() && !stalled.contains(&entry.operation));
        self.holder = match (queue.first(), self.holder) {
            (Some(first), Some((holder, _))) if first.operation == holder.operation => self.holder,
            (Some(first), _) => Some((*first, seen.now)),
            (None, _) => None,
        };
        stalled
    }
}

/// Progress is a new state or a lower `machines_left`. A higher count is none: it rises when a machine returns.
fn has_made_no_progress(earlier: &QueueEntry, queue: &[QueueEntry]) -> bool {
    queue.iter().any(|current| {
        (current.operation, current.state) == (earlier.operation, earlier.state)
            && current.machines_left >= earlier.machines_left
    })
}
