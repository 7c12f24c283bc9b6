//! Plans `muster remove`. A machine that answers leaves by itself, and its own Muster checks whether that is safe.

use std::net::IpAddr;

use crate::decide::admission::wipe::admit_removal;
use crate::decide::admission::{Admitted, Refusal, to};
use crate::ledger::Record;
use crate::status::{Status, StatusPeer};
use crate::types::{Known, NodeReady, Phase, Rule, Why, counted};

#[derive(Debug, PartialEq, Eq)]
pub enum Removal {
    /// The machine with this ID must leave first.
    Leave(String),
    /// The machine has left, and only its Node remains.
    DeleteNode,
    /// The machine does not answer, and nothing depends on its Node.
    DeleteSilentNode,
}

/// The machine with this name or address. It is an error if live machines at different addresses match.
pub fn select_machine<'a>(known: &'a [StatusPeer], wanted: &str) -> Result<Option<&'a StatusPeer>, String> {
    let mut candidates: Vec<&StatusPeer> =
        known.iter().filter(|peer| peer.name == wanted || wanted.parse() == Ok(peer.address)).collect();
    // Live machines come first, then serving ones, then the most recently heard.
    candidates.sort_by_key(|peer| (!peer.live, !peer.serves(), peer.silent_seconds.unwrap_or(u64::MAX)));
    let live = Vec::from_iter(candidates.iter().copied().filter(|peer| peer.live));
    if live.iter().any(|peer| peer.address != live[0].address) {
        let choices = String::from_iter(live.iter().map(|peer| {
            format!("\n  muster remove {}    {}, {}", peer.address, peer.role_word(), peer.state())
        }));
        let machines = counted(live.len(), "machine");
        return Err(format!("{machines} have the name {wanted}. Choose one by its address:{choices}"));
    }
    Ok(candidates.first().copied())
}

/// Decides how to remove a machine, or refuses. `machine` is `None` if gossip does not know it. `node` is the Node
/// with its name, which may belong to another machine of that name, and `addresses` are that Node's.
pub fn plan(
    status: &Status,
    machine: Option<&StatusPeer>,
    node: NodeToRemove<'_>,
    addresses: &[String],
    record: &Record,
) -> Result<Removal, String> {
    let Some(peer) = machine else { return plan_silent_removal(node, record) };
    let name = node.name;
    let is_node_address = |address: IpAddr| addresses.contains(&address.to_string());
    let owns_node = is_node_address(peer.address);
    let node_has_known_owner = status.node.address.is_some_and(is_node_address)
        || status.peers.iter().any(|other| other.name == name && is_node_address(other.address));
    if !owns_node && node_has_known_owner {
        let owner = addresses.join(", ");
        let address = peer.address;
        return Err(format!(
            "the Node {name} belongs to the machine at {owner}, not to the one at {address}. To take that one out, on {address}: muster uninstall"
        ));
    }
    if owns_node && peer.has_left() && !node.is_voter {
        return Ok(Removal::DeleteNode);
    }
    if !peer.live {
        return plan_silent_removal(node, record);
    }
    // Only a serving machine is sure to see the request to leave. One that is already leaving needs no request.
    if peer.phase != Phase::Serving && peer.why != Rule::Leaving {
        return Err(format!(
            "{name} is {}, and may not see the request. First, on {name}: muster leave --yes",
            peer.phase
        ));
    }
    Ok(Removal::Leave(peer.id.clone()))
}

fn plan_silent_removal(node: NodeToRemove<'_>, record: &Record) -> Result<Removal, String> {
    node.admit_deletion(record).map(|_| Removal::DeleteSilentNode).map_err(|refusal| refusal.to_string())
}

/// The Node to remove, with the facts that decide whether it may be deleted while its Muster does not answer.
#[derive(Debug, Clone, Copy)]
pub struct NodeToRemove<'a> {
    pub name: &'a str,
    pub ready: &'a Known<NodeReady>,
    pub is_voter: bool,
    /// Whether it has volumes that Kubernetes was not told to free.
    pub holds_volumes: bool,
}

/// The evidence that a machine is not destroyed. Kubernetes takes up to a minute to notice a silent machine.
pub fn sign_of_life(ready: &Known<NodeReady>, muster_answers: bool) -> Option<&'static str> {
    match ready {
        _ if muster_answers => Some("its Muster answers"),
        Known::Yes(NodeReady::Unheard(_)) => None,
        _ => Some("its kubelet still reports to Kubernetes, or did so less than a minute ago"),
    }
}

impl NodeToRemove<'_> {
    /// Whether the server with this ledger may delete the Node.
    pub fn admit_deletion(&self, record: &Record) -> Result<Admitted<to::DeleteNode>, Refusal> {
        admit_removal(record, self.find_objection().as_ref())
    }

    /// Why the Node must not be deleted, if its machine may still run.
    fn find_objection(&self) -> Option<Why> {
        let name = self.name;
        let declare_destroyed = format!("only if it is destroyed: muster recover --destroyed {name}");
        let muster_answers = false;
        let (detail, next) = match sign_of_life(self.ready, muster_answers) {
            Some(sign) => (
                format!("Muster on {name} does not answer, but {sign}"),
                "start Muster there, or power the machine off".to_owned(),
            ),
            None if self.is_voter => (
                format!(
                    "{name} is a server that does not answer. Muster replaces it when another machine can take its place"
                ),
                declare_destroyed,
            ),
            // Kubernetes frees a deleted Node's volumes, and a machine that is only cut off still writes to them.
            None if self.holds_volumes => {
                (format!("{name} does not answer, and has volumes"), declare_destroyed)
            }
            None => return None,
        };
        Some(Why::new(Rule::RemovalRefused, detail, next))
    }
}
