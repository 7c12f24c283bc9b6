//! This machine's contact with the others: finding them, hearing them, and answering them.

use std::net::SocketAddr;
use std::sync::Arc;

use muster_core::founding::HashedParameters;
use muster_core::gossip::{Claim, PeerView};
use muster_discovery::Discovery;
use muster_gossip::Gossip;
use tokio::sync::watch;

use super::host::duplicates::Duplicates;
use super::k3s::supervisors::Supervisors;
use super::listen::Listener;
use super::old_tokens::OldTokens;

pub(super) struct Peers {
    pub(super) discovery: Discovery,
    pub(super) gossip: Gossip,
    pub(super) old_tokens: OldTokens,
    pub(super) view: watch::Receiver<Arc<PeerView>>,
    pub(super) claim: Option<Claim>,
    /// Whether gossip must start again, because a rollback of the ledger was detected. The ledger has then raised
    /// its generation, the number by which peers tell newer claims from older ones.
    pub(super) is_outdated: bool,
    /// The settings that all machines must share, with their hash.
    pub(super) parameters: Arc<HashedParameters>,
    pub(super) duplicates: Duplicates,
    pub(super) supervisors: Supervisors,
    pub(super) listener: Listener,
}

impl Peers {
    /// Greets the members that refuse this machine's token, so that the cluster can report it. A network scan sends
    /// only probes, which do not prove that their sender runs.
    pub(super) fn greet_refusers(&self, port: u16) {
        const MOST_GREETED: usize = 12;
        for address in self.gossip.list_refusers().into_iter().take(MOST_GREETED) {
            self.gossip.meet(SocketAddr::new(address, port));
        }
    }

    /// Publishes the claim under the next counter, if its content has changed. Also updates `GET /ready`.
    pub(super) fn publish(&mut self, mut claim: Claim) {
        let last = self.claim.as_ref().filter(|last| last.generation == claim.generation);
        claim.counter = last.map_or(0, |last| last.counter);
        let sends_clients_away = claim.sends_clients_away(self.view.borrow().live());
        self.listener.ready.set(claim.takes_requests(), sends_clients_away || self.listener.is_rebooting());
        if self.claim.as_ref() == Some(&claim) {
            return;
        }
        claim.counter += 1;
        match self.gossip.publish(&claim, &self.parameters.values) {
            Ok(()) => self.claim = Some(claim),
            Err(error) => tracing::warn!(%error, "this machine's state could not be published to the others"),
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;
    use crate::engine::testing::with_engine;

    #[test]
    fn only_a_changed_claim_gets_the_next_counter_and_a_new_generation_begins_again() {
        with_engine(async |real, seen| {
            let own = Claim { owner: real.node.id.clone(), ..seen.peers.live().next().unwrap().clone() };
            for (generation, api, counter) in [(1, true, 1), (1, true, 1), (1, false, 2), (2, false, 1)] {
                real.peers.publish(Claim { generation, api: Some(api), ..own.clone() });
                assert_eq!(real.peers.claim.as_ref().unwrap().counter, counter);
            }
        });
    }

    #[test]
    fn load_balancers_are_sent_away_from_a_server_that_has_no_api_or_reboots() {
        with_engine(async |real, seen| {
            let own = Claim { owner: real.node.id.clone(), ..seen.peers.live().next().unwrap().clone() };
            for (api, reboots, status) in [(true, false, 200), (false, false, 503), (true, true, 503)] {
                if reboots {
                    real.peers.listener.note_reboot();
                }
                real.peers.publish(Claim { api: Some(api), ..own.clone() });
                let answer = real.peers.listener.ready.answer(&Request::get("/ready").body(()).unwrap());
                assert_eq!(answer.unwrap().status(), status);
            }
        });
    }
}
