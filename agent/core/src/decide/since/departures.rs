//! Drops the claims of machines that are gone, so that they cause no warning and no longer count as members.
//!
//! Only the healer (the server that holds the healing Lease) lists all Nodes, so it announces these machines to
//! the others. A claim counts again as soon as its machine answers.

use std::sync::Arc;

use crate::decide::heal::quorum::has_member;
use crate::decide::heal::{HealSeen, counts_as_gone_without_node};
use crate::decide::observed::Observed;
use crate::gossip::{Peer, PeerView};
use crate::ledger::Record;
use crate::types::NodeId;

const MAX_ANNOUNCED: usize = 24;
/// Far below `MAX_ANNOUNCED`, so that a machine stays in several successive announcements. Gossip may skip one.
const MAX_ADDED_PER_TICK: usize = 4;

#[derive(Debug, Default)]
pub struct Departures {
    /// The machines that are gone, the latest one last.
    gone: Vec<NodeId>,
}

impl Departures {
    /// Records the departures that the servers announce, and removes those machines' claims from `view`.
    pub fn drop_claims(&mut self, record: &Record, view: &mut Arc<PeerView>) {
        // Drop nothing before a cluster exists, because the vote that founds it must also count unreachable machines.
        let Some(certificate) = &record.certificate else { return };
        let is_silent = |id: &NodeId| view.peers.get(id).is_some_and(|peer| !peer.live);
        self.gone.retain(is_silent);

        let servers = view.live_in(&certificate.cluster_id).filter(|claim| claim.serves());
        for id in servers.flat_map(|claim| &claim.departed) {
            if is_silent(id) && !self.gone.contains(id) {
                self.gone.push(id.clone());
            }
        }

        for id in &self.gone {
            Arc::make_mut(view).peers.remove(id);
        }
    }

    /// On the healer, records further machines that are gone, and returns the latest departures for its claim.
    pub fn announce(&mut self, seen: &Observed, heal: &HealSeen) -> Vec<NodeId> {
        let (Some(census), Some(members)) = (&heal.census, seen.k3s.members.yes()) else { return Vec::new() };
        let has_departed = |peer: &&Peer| {
            let claim = &peer.claim;
            // The census (list of Nodes) must be from after the machine fell silent. An older one may predate its join.
            let was_silent_at_census =
                heal.since.silent.get(&claim.owner).is_some_and(|since| *since < census.taken);
            was_silent_at_census
                && counts_as_gone_without_node(heal, peer)
                && !census.names.contains(&claim.name)
                && !has_member(members, &claim.name)
        };
        let found = seen.peers.peers.values().filter(has_departed).take(MAX_ADDED_PER_TICK);
        self.gone.extend(found.map(|peer| peer.claim.owner.clone()));

        self.gone.iter().rev().take(MAX_ANNOUNCED).cloned().collect()
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::decide::heal::Census;
    use crate::decide::tests::{certified, etcd_voter, hears, server, settings, view};
    use crate::founding::testing::id;
    use crate::gossip::{Claim, Role};
    use crate::types::{Instant, Known};

    /// Agent 7 is silent, and server 2 announces these machines.
    fn with_silent_agent(departed: Vec<NodeId>) -> Observed {
        let ours = settings(&[]);
        let (mut seen, born) = certified(&ours);
        hears(&mut seen, Claim { departed, ..server(2, &born, &ours) }, &ours);
        hears(&mut seen, Claim { role: Role::Agent, ..server(7, &born, &ours) }, &ours);
        view(&mut seen).peers.get_mut(&id(7)).unwrap().live = false;
        seen.k3s.members = Known::Yes(vec![etcd_voter(1), etcd_voter(2)]);
        seen
    }

    #[test]
    fn a_silent_machine_is_announced_once_a_later_list_lacks_its_node() {
        let announced = |taken: u64, listed: &str| {
            let names = [listed.to_owned()].into();
            let census = Census { taken: Instant::from_secs(taken), names, ..Census::default() };
            let mut heal = HealSeen { census: Some(census.into()), ..HealSeen::default() };
            heal.since.silent.insert(id(7), Instant::from_secs(50));
            Departures::default().announce(&with_silent_agent(Vec::new()), &heal)
        };

        assert_eq!(announced(60, "node1"), [id(7)]);
        assert_eq!(announced(60, "node7"), []);
        assert_eq!(announced(40, "node1"), []);
    }

    #[test]
    fn an_announced_claim_stays_dropped_until_its_machine_answers() {
        let mut departures = Departures::default();
        let mut is_kept = |departed: Vec<NodeId>, live: bool| {
            let mut seen = with_silent_agent(departed);
            view(&mut seen).peers.get_mut(&id(7)).unwrap().live = live;
            departures.drop_claims(&seen.record, &mut seen.peers);
            seen.peers.peers.contains_key(&id(7))
        };

        assert!(!is_kept(vec![id(7)], false));
        assert!(!is_kept(Vec::new(), false));
        assert!(is_kept(vec![id(7)], true));
        assert!(is_kept(Vec::new(), false));
    }
}
