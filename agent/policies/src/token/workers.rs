//! Decides which workers get the worker token after a rotation.
//!
//! A server's memory cannot answer that: a restart of Muster clears it, and a worker polls rarely or is off. So a
//! server that hears a worker from the address of its Node writes the worker's identity on that Node, as a *mark*.
//! The admission policy keeps agents from writing marks. A machine that the servers have never heard has none, and
//! one that is removed loses it with its Node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use muster_core::config::Settings;
use muster_core::feature::View;
use muster_core::gossip::{Claim, Peer, Role};
use muster_core::identity::WorkerMark;
use muster_core::types::NodeId;

use super::{Token, TokenChange};

/// The most Nodes that one step reads and marks.
const MAX_MARKINGS: usize = 32;

/// The agents' Nodes, by name.
pub type AgentNodes = BTreeMap<String, AgentNode>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentNode {
    pub addresses: Vec<IpAddr>,
    pub mark: Option<WorkerMark>,
}

/// A mark to write on the Node `name`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Marking {
    pub name: String,
    pub mark: WorkerMark,
    /// The address from which the worker polls. A claim can name any Node and any address.
    sender: IpAddr,
    replaces: Option<WorkerMark>,
}

impl Marking {
    /// Whether the Node is that worker's, and still has the mark on which this was decided.
    pub fn applies_to(&self, node: &AgentNode) -> bool {
        node.addresses.contains(&self.sender) && node.mark == self.replaces
    }
}

/// The workers that get the worker token of the last rotation.
pub fn list_recipients(seen: View<'_, Token>) -> BTreeSet<NodeId> {
    let Some(next) = seen.own.tokens.as_ref().and_then(|own| own.next.as_ref()) else {
        return BTreeSet::new();
    };
    let marks = seen.own.nodes.iter().flat_map(|nodes| nodes.values()).filter_map(|node| node.mark.as_ref());
    let marked = marks.filter(|mark| next.trusted_ids.contains(&mark.token_id)).map(|mark| &mark.identity);
    marked.chain(&next.workers).filter(|id| !seen.peers.removed.contains(*id)).cloned().collect()
}

/// Whether its Node makes this worker a recipient.
pub(super) fn is_marked(seen: View<'_, Token>, next: &TokenChange, worker: &Claim) -> bool {
    let mark = seen.own.nodes.as_ref().and_then(|nodes| nodes.get(&worker.name)?.mark.as_ref());
    mark.is_some_and(|mark| mark.identity == worker.owner && next.trusted_ids.contains(&mark.token_id))
}

/// The marks that are due, if there are any.
pub(super) fn plan_marks(seen: View<'_, Token>, settings: &Settings) -> Option<Vec<Marking>> {
    let (own, nodes) = (seen.own.tokens.as_ref()?, seen.own.nodes.as_ref()?);
    let cluster = &seen.record.certificate.as_ref()?.cluster_id;
    // A server that accepts two tokens cannot tell which of them a worker has.
    if !seen.core.serves() || settings.previous_token.is_some() {
        return None;
    }

    let is_running_worker = |peer: &&Peer| {
        let claim = &peer.claim;
        let is_our_worker = claim.token.worker && claim.role == Role::Agent && claim.is_in_cluster(cluster);
        peer.live && is_our_worker && !seen.peers.removed.contains(&claim.owner)
    };
    let workers = seen.peers.peers.values().filter(is_running_worker);
    let mut markings =
        Vec::from_iter(workers.filter_map(|peer| find_marking(seen, nodes, peer, &own.id_at_start)));
    // Workers that never get a Node must not crowd out the others.
    markings.sort_by_key(|marking| !nodes.contains_key(&marking.name));
    markings.truncate(MAX_MARKINGS);
    (!markings.is_empty()).then_some(markings)
}

fn find_marking(seen: View<'_, Token>, nodes: &AgentNodes, worker: &Peer, token_id: &str) -> Option<Marking> {
    let Claim { name, owner, .. } = &*worker.claim;
    let node = nodes.get(name);
    let present = node.and_then(|node| node.mark.as_ref());
    let is_due = match present {
        None => true,
        // Only one server renews marks, because the servers restart with a new token one after the other.
        Some(present) if present.identity == *owner => present.token_id != token_id && seen.manages_objects(),
        // The machine was reset, and has a new identity.
        Some(present) => !seen.peers.peers.get(&present.identity).is_some_and(|peer| peer.live),
    };

    let sender = worker.gossip_address.ip().to_canonical();
    // A Node may have registered, or have got its addresses, since the list was read.
    let may_be_its_node =
        node.is_none_or(|node| node.addresses.is_empty() || node.addresses.contains(&sender));
    (is_due && may_be_its_node).then(|| Marking {
        name: name.clone(),
        mark: WorkerMark { identity: owner.clone(), token_id: token_id.to_owned() },
        sender,
        replaces: present.cloned(),
    })
}

#[cfg(test)]
mod tests;
