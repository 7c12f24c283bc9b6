//! How the gossip view treats the identities that `muster remove` has revoked.
//!
//! They stay in the view, because a removed server counts for the quorum until it has left.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{PeerView, Role};
use crate::types::{ClusterId, NodeId};

impl PeerView {
    /// Marks as removed the identities in this server's own record (`None` if unread), and those that the
    /// cluster's live servers announce. Their backups are hidden, so that they do not count as copies.
    pub fn mark_removed(&mut self, cluster: &ClusterId, recorded: Option<&BTreeSet<NodeId>>) {
        self.are_removals_unknown = recorded.is_none();
        let recorded = recorded.cloned().unwrap_or_default();
        let mut removed = recorded.clone();
        for claim in self.live_in(cluster) {
            if claim.role == Role::Server && !recorded.contains(&claim.owner) {
                removed.extend(claim.removed.iter().cloned());
            }
        }

        for id in &removed {
            if let Some(peer) = self.peers.get_mut(id) {
                peer.claim_mut().backup = None;
            }
        }
        self.removed = removed;
    }

    /// The addresses at which only removed machines run. `None` if the record of removals has not been read.
    pub fn list_removed_addresses(&self) -> Option<BTreeSet<IpAddr>> {
        if self.are_removals_unknown {
            return None;
        }
        let (mut removed, mut others) = (BTreeSet::new(), BTreeSet::new());
        for (id, peer) in self.peers.iter().filter(|(_, peer)| peer.live) {
            let addresses = if self.removed.contains(id) { &mut removed } else { &mut others };
            addresses.extend([peer.claim.address, peer.gossip_address.ip()]);
        }
        Some(&removed - &others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::{certificate, id};
    use crate::gossip::{BackupClaim, testing};

    /// Node 2 names node 4, which has a backup.
    fn view(role: Role, is_live: bool) -> PeerView {
        let mut view = PeerView::default();
        for number in [2, 4] {
            let mut peer = testing::peer(number, [10, 0, 0, number].into(), is_live || number == 4);
            let claim = peer.claim_mut();
            claim.owner = id(number);
            claim.address = [10, 0, 0, number].into();
            claim.certificate = Some(certificate(1));
            claim.backup = Some(BackupClaim::default());
            view.peers.insert(id(number), peer);
        }
        let announcer = view.peers.get_mut(&id(2)).unwrap().claim_mut();
        announcer.role = role;
        announcer.removed = vec![id(4)];
        view
    }

    #[test]
    fn only_a_live_server_that_is_not_removed_revokes_a_machine() {
        for (role, is_live, recorded, is_revoked) in [
            (Role::Server, true, None, true),
            (Role::Agent, true, None, false),
            (Role::Server, false, None, false),
            (Role::Server, true, Some(id(2)), false),
            (Role::Agent, false, Some(id(4)), true),
        ] {
            let mut view = view(role, is_live);
            view.mark_removed(&certificate(1).cluster_id, Some(&recorded.into_iter().collect()));

            assert_eq!(view.peers[&id(4)].claim.backup.is_none(), is_revoked);
            assert_eq!(view.list_removed_addresses().unwrap().contains(&[10, 0, 0, 4].into()), is_revoked);
        }
    }

    #[test]
    fn a_new_machine_at_the_address_of_a_removed_one_is_not_refused() {
        let mut view = view(Role::Server, true);
        view.peers.insert(id(5), view.peers[&id(4)].clone());
        view.mark_removed(&certificate(1).cluster_id, Some(&BTreeSet::new()));
        assert_eq!(view.list_removed_addresses(), Some(BTreeSet::new()));
    }

    #[test]
    fn an_unknown_record_is_not_an_empty_one() {
        let mut view = view(Role::Server, true);
        view.mark_removed(&certificate(1).cluster_id, None);
        assert_eq!(view.list_removed_addresses(), None);
        assert!(view.removed.contains(&id(4)), "another server's announcement still counts");
    }
}
