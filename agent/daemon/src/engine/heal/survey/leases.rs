//! Competes for a Lease: the healer's, or the one that grants the turn to restart.

use muster_core::decide::heal::LeaseHolder;
use muster_core::k3s::lease::{self, LeaseAction, LeaseTracker};
use muster_core::types::{Known, chain, try_yes};
use muster_sys::edge::clock;

use super::{Findings, Surveyor};
use crate::engine::tasks::Output;

/// Ignores the time of the Lease's deadline, because it moves with every renewal, which must not wake the loop.
pub(super) fn has_holder_changed(before: &Known<LeaseHolder>, after: &Known<LeaseHolder>) -> bool {
    let summarize =
        |lease: &Known<LeaseHolder>| lease.yes().map(|holder| (holder.id.clone(), holder.until.is_some()));
    summarize(before) != summarize(after)
}

/// Whether this server holds the Lease. `until` is set only for this server's own Lease.
pub(super) fn is_held_here(lease: &Known<LeaseHolder>) -> bool {
    lease.yes().is_some_and(|holder| holder.until.is_some())
}

impl Surveyor {
    /// Renews or takes the healer's Lease. A renewal is published at once, because the round may wait seconds for
    /// an unreachable server. A newly won Lease is published only with the round's other findings.
    pub(super) async fn renew_lease(
        &self,
        output: &Output<Findings>,
        tracker: &mut LeaseTracker,
    ) -> Known<LeaseHolder> {
        let lease = self.lease(lease::HEALER_LEASE, tracker).await;
        output.amend(|last| {
            if is_held_here(&last.found.lease) {
                last.found.lease.clone_from(&lease);
            }
        });
        lease
    }

    /// Reads a Lease. Renews it if this server holds it, or takes it if it is free.
    pub(crate) async fn lease(&self, name: &str, tracker: &mut LeaseTracker) -> Known<LeaseHolder> {
        let api = try_yes!(self.kube());
        let seen = match api.lease(name).await {
            Known::Yes(seen) => Some(seen),
            Known::Absent => None,
            Known::Unknown(unread) => {
                tracker.record_failed_write();
                return Known::Unknown(unread);
            }
        };
        let action = tracker.next_action(clock::now(), &self.id, seen);
        if !matches!(action, LeaseAction::Wait) {
            let previous = match action {
                LeaseAction::Renew(seen) | LeaseAction::Take(seen) => Some(seen),
                LeaseAction::Create | LeaseAction::Wait => None,
            };
            // Count from before the write, so that this machine never overestimates its Lease.
            let sent = clock::now();
            let renewed_at = clock::wall_text();
            match api.write_lease(name, previous.as_ref(), &self.id, &renewed_at, lease::DURATION).await {
                Ok(()) => {
                    if previous.as_ref().is_none_or(|seen| !seen.is_held_by(&self.id)) {
                        tracing::info!(lease = name, "this server holds the Lease now");
                    }
                    tracker.record_write(sent);
                    return Known::Yes(LeaseHolder { id: self.id.clone(), until: tracker.authority_until() });
                }
                Err(error) => {
                    tracker.record_failed_write();
                    tracing::debug!(error = %chain(&error), "the Lease was not written");
                }
            }
        }
        let Some(holder) = tracker.holder() else { return Known::Absent };
        Known::Yes(LeaseHolder { id: holder.to_owned(), until: tracker.authority_until() })
    }
}
