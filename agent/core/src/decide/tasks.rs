//! Which background tasks run. They probe, and renew Leases; every other change is a step of a plan.

use super::Observed;
use crate::config::Settings;
use crate::gossip::{Role, WantedRole};
use crate::ledger::Data;

/// Whether this machine surveys the cluster, competes for the healer's Lease and answers balancers.
pub fn surveys(seen: &Observed) -> bool {
    seen.serves()
}

/// Whether it reads etcd's own figures.
pub fn reads_vitals(seen: &Observed) -> bool {
    seen.record.is_member_server() && seen.k3s.voter.yes().is_some()
}

/// Whether it inspects the external database: it is a server, or may become one.
pub fn inspects_database(seen: &Observed, settings: &Settings) -> bool {
    let agent = matches!(
        seen.record.data,
        Data::Joining { role: Role::Agent, .. } | Data::Member { role: Role::Agent, .. }
    );
    !agent && settings.role != WantedRole::Agent
}
