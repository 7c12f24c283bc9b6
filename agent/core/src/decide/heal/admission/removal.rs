//! The hazard of `muster remove` for a machine whose Muster does not answer. A machine that answers leaves by
//! itself, and its own agent asks the table.

use super::{Hazard, Moment, Operation, Refusal, admit, found, recovery};
use crate::ledger::Record;
use crate::types::{Known, NodeReady, Rule, Why};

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
