//! A ready machine that polls the servers reports only every few minutes to each of them, so Kubernetes notices its
//! death first. Such a machine counts as unreachable as soon as its Node contradicts its last claim.
//!
//! A silent kubelet alone proves nothing, because Muster may still run there and report why k3s fails. But Muster
//! reads its own Node, so it would then no longer claim to be Ready.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::gossip::{Peer, PeerView};
use crate::types::{Known, NodeId, NodeReady};

/// One claim of a polling machine that its Node is Ready. A verdict on it does not apply to a later claim.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadyPoller {
    pub name: String,
    identity: NodeId,
    generation: u64,
    counter: u64,
}

impl ReadyPoller {
    fn of(peer: &Peer) -> Option<Self> {
        let claim = &peer.claim;
        (peer.live && peer.is_polling && claim.ready == Some(true)).then(|| Self {
            name: claim.name.clone(),
            identity: claim.owner.clone(),
            generation: claim.generation,
            counter: claim.counter,
        })
    }

    /// Must be called before the Nodes are read, because a Node contradicts only a claim that is older.
    pub fn list(view: &PeerView) -> impl Iterator<Item = Self> {
        view.peers.values().filter_map(Self::of)
    }

    /// Whether a Node with this Ready condition contradicts the claim. `Absent` stands for a deleted Node.
    pub fn is_contradicted_by(node: &Known<NodeReady>) -> bool {
        matches!(node, Known::Absent | Known::Yes(NodeReady::Unheard(_)))
    }
}

pub(in crate::decide) fn mark_as_silent(vanished: &BTreeSet<ReadyPoller>, view: &mut Arc<PeerView>) {
    for poller in vanished {
        let is_last_claim =
            view.peers.get(&poller.identity).and_then(ReadyPoller::of).as_ref() == Some(poller);
        if is_last_claim && let Some(peer) = Arc::make_mut(view).peers.get_mut(&poller.identity) {
            peer.live = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::testing::peer;

    fn view_with(change: impl FnOnce(&mut Peer)) -> Arc<PeerView> {
        let mut worker = Peer { is_polling: true, ..peer(7, [10, 0, 0, 7].into(), true) };
        worker.claim_mut().ready = Some(true);
        change(&mut worker);
        Arc::new(PeerView { peers: [(worker.claim.owner.clone(), worker)].into(), ..PeerView::default() })
    }

    #[test]
    fn a_vanished_poller_is_silent_until_it_makes_another_claim() {
        let vanished = ReadyPoller::list(&view_with(|_| {})).collect();
        let is_live = |mut view: Arc<PeerView>| {
            mark_as_silent(&vanished, &mut view);
            view.live().count() == 1
        };

        assert!(!is_live(view_with(|_| {})));
        assert!(is_live(view_with(|worker| worker.claim_mut().counter += 1)));
        assert!(is_live(view_with(|worker| worker.claim_mut().generation += 1)));
    }

    #[test]
    fn no_node_speaks_for_a_machine_that_gossips_or_that_reports_its_own_fault() {
        assert_eq!(ReadyPoller::list(&view_with(|worker| worker.is_polling = false)).count(), 0);
        assert_eq!(ReadyPoller::list(&view_with(|worker| worker.claim_mut().ready = None)).count(), 0);
    }
}
