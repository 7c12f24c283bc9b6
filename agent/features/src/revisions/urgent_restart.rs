//! Restarts for an undo, or for a change that may cure this machine. A sick machine cannot wait for its turn: the
//! Lease needs an API that writes, and sick servers would wait for each other. The guard of the restart still
//! protects the quorum, and healthy machines wait as usual.

use std::time::Duration;

use muster_core::config::revisions::Progress;
use muster_core::decide::shared_settings::of;
use muster_core::feature::View;
use muster_core::gossip::{Claim, Role};
use muster_core::types::{Hazard, Instant};

/// A healthy server is not ready for a moment when etcd's leader restarts.
const BROKEN_AFTER: Duration = Duration::from_secs(10);

/// Whether k3s does not work here. With a full etcd it may still be Ready.
pub fn is_broken(seen: View<'_>) -> bool {
    let is_unhealthy =
        seen.restart.health.unhealthy.as_ref().is_some_and(|unhealthy| unhealthy.is_persistent);
    seen.condition.is_etcd_full
        || is_unhealthy
        || !seen.record.role().is_some_and(|role| seen.core.is_ready(role))
}

#[derive(Debug, Default)]
pub struct UrgentRestart {
    broken_since: Option<Instant>,
}

impl UrgentRestart {
    /// Whether k3s restarts now, without a turn.
    pub fn is_due(&mut self, seen: View<'_>) -> bool {
        if !is_broken(seen) {
            self.broken_since = None;
            return false;
        }

        let lasts = seen.age(*self.broken_since.get_or_insert(seen.now)) >= BROKEN_AFTER;
        let risks_data =
            [Hazard::Split, Hazard::KeysDiffer].iter().any(|one| seen.core.hazard(*one).yes().is_some());
        lasts && !risks_data && !waits_for_earlier_server(seen)
    }
}

/// Sick servers that still vote restart in the order of their names.
fn waits_for_earlier_server(seen: View<'_>) -> bool {
    if seen.record.role() != Some(Role::Server) || !seen.k3s.votes() {
        return false;
    }

    let is_broken = |claim: &Claim| {
        seen.condition.is_etcd_full
            || !claim.serves()
            || claim.ready != Some(true)
            || claim.restart.unhealthy.is_some()
    };
    let must_restart = |claim: &Claim| {
        of(claim).is_some_and(|its| matches!(its.progress, Progress::Receiving | Progress::Waiting))
    };
    seen.other_servers().any(|claim| claim.name < seen.node.name && is_broken(claim) && must_restart(claim))
}
