//! Lets a broken machine restart k3s at once, to undo a change of the settings or to apply one that may fix it.
//!
//! A broken machine cannot wait for its turn: the turn is a Lease, which needs a writable API, and broken servers
//! would wait for each other. The restart's guard still protects the quorum, and healthy machines wait as usual.

use std::time::Duration;

use muster_core::config::revisions::Progress;
use muster_core::decide::shared_settings::revision_of;
use muster_core::feature::View;
use muster_core::gossip::{Claim, Role};
use muster_core::types::{Hazard, Instant};

/// How long k3s must stay broken. Even a healthy server is briefly not ready when etcd's leader restarts.
const BROKEN_AFTER: Duration = Duration::from_secs(10);

/// Whether the local k3s is not ready, is persistently unhealthy, or has a full etcd (it may be Ready then).
pub fn is_broken(seen: View<'_>) -> bool {
    let is_unhealthy =
        seen.restart.health.unhealthy.as_ref().is_some_and(|unhealthy| unhealthy.is_persistent);
    let is_ready = seen.record.role().is_some_and(|role| seen.core.is_ready(role));
    seen.condition.is_etcd_full || is_unhealthy || !is_ready
}

#[derive(Debug, Default)]
pub struct UrgentRestart {
    broken_since: Option<Instant>,
}

impl UrgentRestart {
    /// Tracks how long k3s has been broken, and returns whether it must restart now, without a turn.
    pub fn observe(&mut self, seen: View<'_>) -> bool {
        if !is_broken(seen) {
            self.broken_since = None;
            return false;
        }

        let has_lasted = seen.age(*self.broken_since.get_or_insert(seen.now)) >= BROKEN_AFTER;
        // After a split of the cluster, or while servers have different keys for Secrets, a restart may lose data.
        let risks_data = [Hazard::Split, Hazard::KeysDiffer]
            .iter()
            .any(|hazard| seen.core.hazard(*hazard).yes().is_some());
        has_lasted && !risks_data && !waits_for_earlier_server(seen)
    }
}

/// Whether another broken server must restart first. Broken etcd voters restart in the order of their names.
fn waits_for_earlier_server(seen: View<'_>) -> bool {
    if seen.record.role() != Some(Role::Server) || !seen.k3s.votes() {
        return false;
    }

    let is_peer_broken = |claim: &Claim| {
        seen.condition.is_etcd_full
            || !claim.serves()
            || claim.ready != Some(true)
            || claim.restart.unhealthy.is_some()
    };
    let has_revision_to_apply = |claim: &Claim| {
        revision_of(claim)
            .is_some_and(|revision| matches!(revision.progress, Progress::Receiving | Progress::Waiting))
    };
    seen.other_servers()
        .any(|claim| claim.name < seen.node.name && is_peer_broken(claim) && has_revision_to_apply(claim))
}
