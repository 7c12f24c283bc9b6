//! The steps of a rotation of the cluster token.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use muster_core::config::Stage;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::footprint::{Field, Purpose, Write, patch};
use muster_core::types::labels::WORKER;
use muster_core::types::{NodeId, Rule};

use super::workers::Marking;

pub(super) const WRITES: &[Write] = &[Write {
    requests: &[patch("nodes", "*", &[Field::Annotation(WORKER)])],
    purpose: Purpose {
        why: "It identifies a worker, so that one that is off still gets a rotated token, or can be revoked",
        stopped_by: "",
        how_to_undo: "It goes with its Node",
    },
}];

/// One step of this machine in a change of the token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenStep {
    /// Ask one of these servers for the new token.
    Ask(Vec<SocketAddr>),
    /// Save the token that was received.
    Accept,
    /// Save which machines get the new token.
    List(BTreeSet<NodeId>),
    /// Save which workers get the new worker token although no Node shows them.
    ListWorkers(BTreeSet<NodeId>),
    /// Write these workers' identities on their Nodes.
    MarkNodes(Vec<Marking>),
    /// Save that this machine has reached a stage of the rotation.
    Reach(Stage),
    /// Restart Muster after this delay, so that it derives all its keys from the new token.
    RestartAfter(Duration),
}

impl Step for TokenStep {
    fn declare(&self) -> Declaration {
        if let Self::MarkNodes(_) = self {
            return Declaration {
                admission: None,
                guard: Guard::Server,
                log: None,
                failure: Rule::AccessNotUpdated,
                // It also succeeds while a worker has not registered its Node yet.
                retry: Retry::AtMostEvery(Duration::from_secs(1)),
                writes: WRITES,
            };
        }
        let log = (*self == Self::Reach(Stage::Done)).then(|| {
            LogEntry::new("token", "retire-token", "stop accepting the old cluster token")
                .with_event("TokenChanged", "this machine has the new cluster token, and refuses the old one")
        });
        let retry = match self {
            Self::Ask(_) => Retry::AtMostEvery(Duration::from_secs(2)),
            _ => Retry::NextTick,
        };
        Declaration {
            admission: None,
            guard: Guard::Managed,
            log,
            failure: Rule::TokenChanging,
            retry,
            writes: &[],
        }
    }

    fn is_same_work(&self, other: &Self) -> bool {
        self == other
            || matches!(
                (self, other),
                (Self::Ask(_), Self::Ask(_)) | (Self::MarkNodes(_), Self::MarkNodes(_))
            )
    }
}
