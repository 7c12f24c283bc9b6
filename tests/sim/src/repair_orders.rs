//! Checks the receipts of `muster founding annul` and `muster fold`: a machine that keeps such a request names
//! its blocker.

use std::time::Duration;

use muster_core::decide::{Observed, Report};
use muster_core::order::{Cause, Receipt, recover};
use muster_core::types::Instant;

use crate::world::World;

/// How long a running Muster may leave an order unanswered.
pub const DELIVERY_LIMIT: Duration = Duration::from_secs(60);
/// A longer pause between two ticks means that the machine did not run.
const LONGEST_TICK: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy)]
pub struct Unanswered {
    last_read: Instant,
    running_time: Duration,
}

impl World {
    pub fn check_repair_receipt(&mut self, number: u8, seen: &Observed, report: &Report) {
        let before = self.machine(number).words.unanswered.take();
        let Some(receipt) = self.read_repair_receipt(number, seen, report) else { return };
        if receipt.state.is_final()
            || receipt.state.blocker().is_some_and(|one| one.cause != Cause::Undelivered)
        {
            return;
        }

        let now = self.now;
        let running_time = before.map_or(Duration::ZERO, |before| {
            before.running_time + (now - before.last_read).min(LONGEST_TICK)
        });
        self.machine(number).words.unanswered = Some(Unanswered { last_read: now, running_time });

        if running_time > DELIVERY_LIMIT {
            self.broken(|| {
                format!("{:?} names no blocker, while the machine reports {:?}", receipt.id, report.plan.why)
            });
        }
    }

    fn read_repair_receipt(&mut self, number: u8, seen: &Observed, report: &Report) -> Option<Receipt> {
        if let Some(request) = seen.annul_request.as_ref().filter(|request| request.era == seen.record.era) {
            return Some(recover::read_annulment(&self.build_status(number, seen, report), request.era));
        }

        let request = seen.heal.requests.fold.as_ref()?;
        Some(recover::read_fold(&self.build_status(number, seen, report), &request.into, false))
    }
}
