//! Chooses whether this machine's kubelet reserves memory.

use muster_core::decide::K3sWanted;
use muster_core::gossip::{Claim, Role};
use muster_core::k3s::K3sRole;
use muster_core::types::lock;
use muster_k3s::config::memory_reserve::{self, Choice};

use crate::engine::RealWorld;

impl RealWorld {
    pub(in crate::engine) fn reserve_memory(&self, wanted: &K3sWanted, role: K3sRole) -> anyhow::Result<()> {
        let choice = match self.settings.host.reserves_memory {
            Some(is_on) => Choice::FromSetting(is_on),
            None => {
                let has_reserve = memory_reserve::is_on_without_setting(&self.k3s.paths)?;
                let (record, view) = (lock(&self.ledger).record().clone(), self.peers.view.borrow().clone());
                let is_member = record.is_member() || record.pending_adoption_step().is_some();
                let founds = matches!(wanted, K3sWanted::Provisional);
                Choice::Inherited(inherit(has_reserve, is_member, founds, view.live()))
            }
        };
        memory_reserve::write_drop_in(&self.k3s.paths, role, choice)
    }
}

/// A member keeps what it has, and a new cluster begins with a reserve. A joining machine gets one if any server
/// has one, and keeps what it has while it knows no server.
fn inherit<'a>(
    has_reserve: bool,
    is_member: bool,
    founds: bool,
    peers: impl Iterator<Item = &'a Claim>,
) -> bool {
    if is_member {
        return has_reserve;
    }

    let servers = peers.filter(|claim| claim.role == Role::Server && claim.certificate.is_some());
    founds || servers.map(|server| server.reserves_memory).max().unwrap_or(has_reserve)
}

#[cfg(test)]
mod tests {
    use muster_core::decide::testing::{claim, server, settings};
    use muster_core::founding::testing::certificate;

    use super::*;

    #[test]
    fn a_new_machine_follows_the_servers_and_a_member_keeps_what_it_has() {
        let ours = settings(&[]);
        let serving = |reserves_memory| Claim { reserves_memory, ..server(2, &certificate(2), &ours) };
        let newcomer = Claim { role: Role::Server, reserves_memory: true, ..claim(3, &ours) };

        for (has_reserve, is_member, founds, peer, reserves) in [
            (false, true, false, serving(true), false),
            (true, true, false, serving(false), true),
            (false, false, false, serving(true), true),
            (true, false, false, serving(false), false),
            (false, false, false, newcomer.clone(), false),
            (false, false, true, newcomer, true),
        ] {
            assert_eq!(inherit(has_reserve, is_member, founds, [&peer].into_iter()), reserves, "{peer:?}");
        }
    }
}
