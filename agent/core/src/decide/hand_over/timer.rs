//! Tracks when this machine began to leave the cluster, and how long it has until it is terminated or powers off.
//! A notice is the cloud's announcement of a termination, and a lifecycle hook can delay that termination.

use std::time::Duration;

use super::{find_failed_successor, find_successor};
use crate::decide::heal::Requests;
use crate::decide::observed::Observed;
use crate::types::Instant;

pub use crate::decide::since::ages::DepartureTimer;

/// How long `muster-leave.service` delays a power-off.
const POWER_OFF_PERIOD: Duration = Duration::from_secs(220);
/// How long a machine that cannot leave keeps the lifecycle hook of its auto scaling group waiting.
pub const HOOK_PERIOD: Duration = Duration::from_secs(60 * 60);
/// How old a notice may be when discovery finds it.
const NOTICE_LATENCY: Duration = Duration::from_secs(10);

impl DepartureTimer {
    pub(in crate::decide) fn update(&mut self, seen: &Observed, requests: &Requests) {
        if requests.leave.is_none() && requests.notice.is_none() {
            *self = Self::default();
            return;
        }

        self.began_at.get_or_insert(seen.now);
        if find_successor(seen).is_some() {
            self.successor_seen_at = Some(seen.now);
        }
        // A successor is the machine that should replace this server. It is unfit if its host or its settings rule
        // out that it becomes a server.
        if find_failed_successor(seen).is_some_and(|claim| !claim.eligible || claim.unusable.is_some()) {
            self.unfit_successor_seen_at = Some(seen.now);
        }

        self.deadline = match (find_time_limit(seen, requests), self.deadline) {
            (None, _) => None,
            (Some(limit), None) => Some(seen.now + limit),
            // Keep the earliest deadline, because every tick counts the time limit from now.
            (Some(limit), Some(earlier)) => Some(earlier.min(seen.now + limit)),
        };
        // A notice sets no deadline only while a hook delays the termination.
        self.is_held_by_hook = requests.notice.is_some() && self.deadline.is_none();
        self.is_powering_off = is_powering_off(requests);
    }

    pub(super) fn time_left(&self, now: Instant) -> Option<Duration> {
        let end_of_hook =
            if self.is_held_by_hook { self.began_at.map(|began| began + HOOK_PERIOD) } else { None };

        self.deadline.or(end_of_hook).map(|at| at - now)
    }
}

/// Whether the machine shuts down, which makes an `unattended` request to leave. A notice becomes such a request, too,
/// but only later in the tick, so the timer never sees that request.
fn is_powering_off(requests: &Requests) -> bool {
    requests.leave.as_ref().is_some_and(|leave| leave.unattended)
}

/// How long the machine runs on after its termination is announced; `None` if there is no fixed limit.
fn find_time_limit(seen: &Observed, requests: &Requests) -> Option<Duration> {
    let group = &seen.discovery.group;
    let mut limits = Vec::from_iter(group.hook_expires_in);
    if is_powering_off(requests) {
        limits.push(group.shutdown_period.unwrap_or(POWER_OFF_PERIOD));
    }
    if requests.notice.is_some() && !group.is_held_by_termination_hook {
        let rest_of_notice_period = group.notice_period.map(|period| period.saturating_sub(NOTICE_LATENCY));
        limits.push(rest_of_notice_period.unwrap_or(POWER_OFF_PERIOD));
    }
    limits.into_iter().min()
}
