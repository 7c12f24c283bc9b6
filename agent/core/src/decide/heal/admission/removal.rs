//! `muster remove`. A machine that answers leaves by itself, and its own agent asks the table.

use std::net::IpAddr;

use super::{Hazard, Moment, Operation, Refusal, admit, found, recovery};
use crate::ledger::Record;
use crate::types::{Known, NodeReady, Phase, Rule, Why};

/// The work that remains for a removal.
#[derive(Debug, PartialEq, Eq)]
pub enum Removal {
    /// The machine of this identity must leave first.
    Leave(String),
    /// The machine has left, and only its Node remains.
    DeleteNode,
    /// The machine does not answer, and nothing depends on its Node.
    DeleteSilentNode,
}

/// The machine to remove, as gossip knows it.
#[derive(Debug, Clone, Copy)]
pub struct Removed<'a> {
    pub id: &'a str,
    pub address: IpAddr,
    pub live: bool,
    pub phase: Phase,
    pub has_left: bool,
    pub is_leaving: bool,
    /// Whether its Muster and this server's both know the order to leave.
    pub takes_order: bool,
}

/// `addresses` are those of the Node, and `is_taken` is whether a known machine has one of them.
pub fn plan(
    machine: Option<Removed<'_>>,
    node: SilentNode<'_>,
    addresses: &[String],
    is_taken: bool,
    record: &Record,
) -> Result<Removal, String> {
    let name = node.name;
    let has_node = |one: Removed<'_>| addresses.contains(&one.address.to_string());
    match machine {
        Some(one) if is_taken && !has_node(one) => Err(format!(
            "the Node {name} belongs to the machine at {}, not to the one at {1}. To take that one out, on {1}: muster uninstall",
            addresses.join(", "),
            one.address
        )),
        Some(one) if one.has_left && !node.is_voter && has_node(one) => Ok(Removal::DeleteNode),
        Some(one) if one.live && !one.takes_order => Err(format!(
            "the Muster on {name} or on this server is too old for this. First, on {name}: muster leave --yes"
        )),
        Some(one) if one.live && one.phase != Phase::Serving && !one.is_leaving => Err(format!(
            "{name} is {}, and may not see the order. First, on {name}: muster leave --yes",
            one.phase
        )),
        Some(one) if one.live => Ok(Removal::Leave(one.id.to_owned())),
        _ => node
            .admit_deletion(record)
            .map(|()| Removal::DeleteSilentNode)
            .map_err(|refusal| refusal.to_string()),
    }
}

/// The Node of a machine whose Muster does not answer.
#[derive(Debug, Clone, Copy)]
pub struct SilentNode<'a> {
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

impl SilentNode<'_> {
    /// Whether the server with this ledger may delete the Node.
    pub fn admit_deletion(&self, record: &Record) -> Result<(), Refusal> {
        use Hazard::*;
        admit(Operation::Remove, Moment::Act, |hazard| match hazard {
            Watched => super::watched(record.adopting().map_or(Known::Absent, |_| Known::Yes(()))),
            Recovery => recovery(&record.data),
            MayRun => found(self.may_run()),
            Split | KeysDiffer | ServerWatched | AgentWatched | Unmanaged | Paused | WouldNotStart
            | ServerLeaving | Needed | WouldFound | NotServing | SettingsUntried | K3sOnTrial
            | MusterOnTrial | KeyChanging | PasswordsChanging | Unwell | Budget => Known::default(),
        })
    }

    fn may_run(&self) -> Option<Why> {
        let name = self.name;
        let declare = format!("only if it is destroyed: muster recover --destroyed {name}");
        let (detail, next) = match sign_of_life(self.ready, false) {
            Some(sign) => (
                format!("Muster on {name} does not answer, but {sign}"),
                "start Muster there, or switch the machine off".to_owned(),
            ),
            None if self.is_voter => (
                format!(
                    "{name} is a server that does not answer. Muster replaces it when another machine can take its place"
                ),
                declare,
            ),
            // Kubernetes frees the volumes of a deleted Node, and a machine that is only cut off still writes to
            // them.
            None if self.holds_volumes => (format!("{name} does not answer, and has volumes"), declare),
            None => return None,
        };
        Some(Why::new(Rule::RemovalRefused, detail, next))
    }
}
