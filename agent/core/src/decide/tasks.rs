//! Which of the core's background tasks run. They probe, and renew Leases. Every other change is a step of a plan.

use super::{K3sSeen, Observed};
use crate::config::Settings;
use crate::gossip::{PeerView, Role, WantedRole};
use crate::ledger::Record;

/// Whether this machine surveys the cluster, competes for the Lease to heal it, and answers load balancers.
pub fn surveys(seen: &Observed) -> bool {
    seen.serves()
}

/// Whether this machine reads etcd's metrics.
pub fn reads_vitals(seen: &Observed) -> bool {
    seen.record.is_member_server() && seen.k3s.voter.yes().is_some()
}

/// Whether this machine reads the newest backup and the heartbeat from the bucket. It does if it knows no cluster,
/// or if the cluster may be lost and this machine is a candidate to restore it.
pub fn searches_store(seen: &Observed, settings: &Settings) -> bool {
    if seen.record.certificate.is_none() {
        return true;
    }

    let may_restore = settings.backups.restores_automatically() && settings.role != WantedRole::Agent;
    if !may_restore || seen.k3s.votes() || seen.live().any(|claim| claim.serves()) {
        return false;
    }

    let is_agent = seen.record.is_member() && seen.record.role() == Some(Role::Agent);
    // An agent takes part only if too few machines before it could vote for the restored cluster.
    !is_agent || super::loss::count_candidates_ahead(seen, settings) < settings.founders
}

/// Whether this machine asks the machines that its cloud lists if they run a cluster. A machine that cannot vote yet
/// first listens for a while, because gossip may tell it of the cluster.
pub fn asks_neighbours(seen: &Observed, settings: &Settings) -> bool {
    const LISTEN_PERIOD: std::time::Duration = std::time::Duration::from_secs(5);

    let knows_cluster =
        seen.record.certificate.is_some() || seen.heard().any(|claim| claim.certificate.is_some());
    let could_vote = settings.founders == 1 || seen.live().next().is_some();
    !knows_cluster && (could_vote || seen.age(seen.watch.muster_started_at) >= LISTEN_PERIOD)
}

/// Whether this machine inspects the external database: it is a server, or may become one.
pub fn inspects_database(record: &Record, settings: &Settings) -> bool {
    record.role() != Some(Role::Agent) && settings.role != WantedRole::Agent
}

/// Whether this machine reads etcd's log: its member does not vote, and it has joined or has no server to join.
pub fn reads_etcd_log(record: &Record, k3s: &K3sSeen, peers: &PeerView) -> bool {
    let is_stranded = || record.is_joining_server() && !peers.live().any(|claim| claim.serves());
    !k3s.votes() && k3s.server_data.yes().is_some() && (record.is_member_server() || is_stranded())
}
