//! The steps of a rotation of the cluster token.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use muster_core::config::Stage;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::types::{NodeId, Rule};

/// One step of this machine in a change of the token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenStep {
    /// Ask one of these servers for the new token.
    Ask(Vec<SocketAddr>),
    /// Save the token that was received.
    Accept,
    /// Save which machines get the new token.
    List(BTreeSet<NodeId>),
    /// Save which workers get the new worker token.
    ListWorkers(BTreeSet<NodeId>),
    /// Save that this machine has reached a stage of the rotation.
    Reach(Stage),
    /// Restart Muster after this delay, so that it derives all its keys from the new token.
    RestartAfter(Duration),
}

impl Step for TokenStep {
    fn declare(&self) -> Declaration {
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
        self == other || matches!((self, other), (Self::Ask(_), Self::Ask(_)))
    }
}
