//! Workers, which poll the servers instead of gossiping, at the pace of the agent's poller. A server knows a worker's
//! claim only from that worker, forgets it when Muster restarts, and counts it as live for as long as it announced.

mod history;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::{Observed, Readings, ReadyPoller};
use muster_core::gossip::{Claim, Peer};
use muster_core::types::{Instant, Known, NodeId, Phase};
use muster_policies::token::Token;
use muster_policies::token::workers::{AgentNode, Marking, list_recipients};

pub use self::history::{Operation, run};
use crate::control::Control;
use crate::features::view_of;
use crate::kube::Node;
use crate::machine::address;
use crate::world::World;

const BUSY_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
const SHORTEST_ANNOUNCED: Duration = Duration::from_secs(10);
const GRACE: Duration = Duration::from_secs(15);

/// What one run of Muster remembers about polls.
#[derive(Debug, Default)]
pub struct Polls {
    /// On a server: when each worker counts as silent.
    deadlines: BTreeMap<NodeId, Instant>,
    /// On a server: the workers to which it offers the worker token.
    pub recipients: BTreeSet<NodeId>,
    /// On a worker: the counter of the last claim that it has sent to all servers.
    announced: Option<u64>,
    next: Instant,
    interval: Duration,
    turn: usize,
}

fn describe(node: &Node) -> AgentNode {
    AgentNode { addresses: vec![address(node.at)], mark: node.worker.clone() }
}

impl World {
    pub fn is_worker(&self, number: u8) -> bool {
        self.machines[usize::from(number) - 1].maintenance.is_worker
    }

    fn last_claim(&self, number: u8) -> Option<Arc<Claim>> {
        self.machines[usize::from(number) - 1].ears.said.last().map(|said| Arc::clone(&said.claim))
    }

    fn find_peer(&self, number: u8, id: &NodeId) -> Option<&Peer> {
        self.machines[usize::from(number) - 1].ears.view.peers.get(id)
    }

    fn as_peer(&self, claim: Arc<Claim>) -> Peer {
        let gossip_address = SocketAddr::new(claim.address, 7846);
        let (parameters, is_polling) = (Some(self.parameters.values.clone()), claim.token.worker);
        Peer { claim, parameters, live: true, gossip_address, is_polling }
    }

    /// Sends a worker's polls that are due: a new claim goes to all servers, and a routine poll to the next that answers.
    pub fn poll(&mut self, worker: u8) {
        let Some(claim) = self.last_claim(worker) else { return };
        let mut servers =
            Vec::from_iter((1..=self.machines.len() as u8).filter(|other| !self.is_worker(*other)));
        let is_prompted = servers.iter().any(|server| self.prompts(*server, worker, &claim.owner));
        let now = self.now;
        let polls = &mut self.machine(worker).ears.polls;
        let is_new = polls.announced.replace(claim.counter) != Some(claim.counter);
        if !is_new && !is_prompted && now < polls.next {
            return;
        }
        polls.turn = (polls.turn + 1) % servers.len();
        servers.rotate_left(polls.turn);

        let is_idle = claim.phase == Phase::Serving && claim.asks().is_none();
        let slowest = if is_idle { IDLE_INTERVAL } else { BUSY_INTERVAL };
        let deadline = now + (slowest * servers.len() as u32 * 3 / 2).max(SHORTEST_ANNOUNCED) + GRACE;
        let before = self.machine(worker).ears.view.peers.clone();
        let was_retired = self.machine(worker).ears.view.is_token_retired;
        let mut is_answered = false;
        for server in servers {
            is_answered |= self.exchange(worker, server, &claim, deadline);
            let known = &self.machine(worker).ears.view.peers;
            let has_restarted = |peer: &Peer| {
                before
                    .get(&peer.claim.owner)
                    .is_none_or(|earlier| earlier.claim.generation != peer.claim.generation)
            };
            if is_answered && !is_new && !is_prompted && !known.values().any(has_restarted) {
                break;
            }
        }

        let machine = self.machine(worker);
        if !is_answered {
            Arc::make_mut(&mut machine.ears.view).peers.values_mut().for_each(|peer| peer.live = false);
        }
        let has_news = machine.ears.view.peers != before;
        let polls = &mut machine.ears.polls;
        polls.interval =
            if has_news { BUSY_INTERVAL } else { (polls.interval * 2).clamp(BUSY_INTERVAL, slowest) };
        polls.next = now + polls.interval;
        if has_news || machine.ears.view.is_token_retired != was_retired {
            machine.next = machine.next.min(now);
        }
    }

    /// Whether a server has news for agents, and knows this worker, so that it asks it to poll at once.
    fn prompts(&self, server: u8, worker: u8, id: &NodeId) -> bool {
        let Some(claim) = self.last_claim(server) else { return false };
        let is_news = |held: &Peer| {
            let held = &held.claim;
            held.restart != claim.restart
                || held.k3s_version != claim.k3s_version
                || held.token != claim.token
        };
        self.hears(server, worker)
            && self.find_peer(server, id).is_some_and(|peer| peer.live)
            && self.find_peer(worker, &claim.owner).is_some_and(is_news)
    }

    /// One poll and its reply. Returns whether the reply came.
    fn exchange(&mut self, worker: u8, server: u8, claim: &Arc<Claim>, deadline: Instant) -> bool {
        let Some(servers_claim) = self.last_claim(server) else { return false };
        if !self.hears(worker, server) || !self.hears(server, worker) || !self.opens_poll(worker, server) {
            return false;
        }

        let (now, client, responder) =
            (self.now, self.as_peer(Arc::clone(claim)), self.as_peer(servers_claim));
        let machine = self.machine(server);
        machine.ears.polls.deadlines.insert(claim.owner.clone(), deadline);
        if machine.ears.view.peers.get(&claim.owner) != Some(&client) {
            Arc::make_mut(&mut machine.ears.view).peers.insert(claim.owner.clone(), client);
            machine.next = machine.next.min(now);
        }

        let mut members = machine.ears.view.peers.clone();
        members.retain(|_, peer| !peer.is_polling);
        members.insert(responder.claim.owner.clone(), responder);
        let view = Arc::make_mut(&mut self.machine(worker).ears.view);
        view.is_polling = true;
        view.peers.extend(members);
        true
    }

    /// Marks the workers whose poll is overdue on this server as silent.
    pub fn expire_pollers(&mut self, server: u8) {
        let now = self.now;
        let ears = &mut self.machine(server).ears;
        ears.polls.deadlines.retain(|id, deadline| {
            let is_overdue = *deadline < now;
            if is_overdue && let Some(peer) = Arc::make_mut(&mut ears.view).peers.get_mut(id) {
                peer.live = false;
            }
            !is_overdue
        });
    }

    /// Adds the tokens to the readings, and on a server what the Nodes say about workers.
    pub fn observe_workers(&self, number: u8, seen: &mut Readings) {
        if !self.has_workers {
            return;
        }
        let token = seen.features.get_mut::<Token>();
        token.tokens = Some(self.observe_token(number));
        let Some(cluster) = self.api(number).filter(|_| self.control != Control::WorkersFromMemory) else {
            return;
        };

        let agents = self.etcds[cluster].kube.nodes.iter().filter(|(_, node)| node.member.is_none());
        token.nodes = Some(Arc::new(agents.map(|(name, node)| (name.clone(), describe(node))).collect()));
        let has_vanished = |poller: &ReadyPoller| {
            let node = self.etcds[cluster].kube.nodes.get(&poller.name);
            ReadyPoller::is_contradicted_by(&node.map_or(Known::Absent, |node| Known::Yes(node.ready())))
        };
        seen.heal.vanished = ReadyPoller::list(&seen.peers).filter(has_vanished).collect();
    }

    /// Updates a server's offer of the worker token, and checks that it takes no dead worker for Ready.
    pub fn serve_workers(&mut self, number: u8, seen: &Observed) {
        if !self.has_workers {
            return;
        }
        self.machine(number).ears.polls.recipients = list_recipients(view_of(seen));

        let Some(cluster) = self.api(number) else { return };
        let is_dead = |name: &str| {
            let node = self.etcds[cluster].kube.nodes.get(name);
            node.is_some_and(|node| {
                !self.machines[usize::from(node.number) - 1].up && node.seen(name).is_kubelet_silent()
            })
        };
        let dead = seen
            .peers
            .live()
            .find(|claim| claim.token.worker && claim.ready == Some(true) && is_dead(&claim.name));
        if let Some(claim) = dead {
            self.broken(|| format!("node{number} takes the dead worker {} for Ready", claim.name));
        }
    }

    pub fn mark_workers(&mut self, number: u8, markings: Vec<Marking>) {
        let Some(cluster) = self.api(number) else { return };
        for marking in markings {
            let node = self.etcds[cluster].kube.nodes.get_mut(&marking.name);
            if let Some(node) = node.filter(|node| marking.applies_to(&describe(node))) {
                node.worker = Some(marking.mark);
            }
        }
    }
}

#[cfg(test)]
mod tests;
