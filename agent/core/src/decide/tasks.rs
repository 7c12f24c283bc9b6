//! Which background tasks run. They probe, and renew Leases; every other change is a step of a plan.

use super::{K3sSeen, Observed};
use crate::config::Settings;
use crate::gossip::{PeerView, Role, WantedRole};
use crate::ledger::{Data, Record};

/// Whether this machine surveys the cluster, competes for the healer's Lease and answers balancers.
pub fn surveys(seen: &Observed) -> bool {
    seen.serves()
}

/// Whether this machine reads etcd's metrics.
pub fn reads_vitals(seen: &Observed) -> bool {
    seen.record.is_member_server() && seen.k3s.voter.yes().is_some()
}

/// Whether it records in the backup store that the cluster serves. A server that is still joining does so, too.
pub fn writes_heartbeat(seen: &Observed) -> bool {
    let joins = matches!(seen.record.data, Data::Joining { role: Role::Server, .. });
    seen.serves() || joins && seen.k3s.serves()
}

/// Whether it inspects the external database: it is a server, or may become one.
pub fn inspects_database(record: &Record, settings: &Settings) -> bool {
    let agent = matches!(
        record.data,
        Data::Joining { role: Role::Agent, .. } | Data::Member { role: Role::Agent, .. }
    );
    !agent && settings.role != WantedRole::Agent
}

/// Whether it reads etcd's log: its member does not vote, and it has joined or has no server left to join.
pub fn reads_etcd_log(record: &Record, k3s: &K3sSeen, peers: &PeerView) -> bool {
    let joins = matches!(record.data, Data::Joining { role: Role::Server, .. });
    let is_stranded = || joins && !peers.live().any(|claim| claim.serves());
    !k3s.votes() && k3s.server_data.yes().is_some() && (record.is_member_server() || is_stranded())
}
