//! The steps of an upgrade of Muster itself.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::types::{MusterRelease, Rule};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MusterStep {
    /// Fetch the release's binary from these servers.
    Fetch { release: Box<MusterRelease>, from: Vec<IpAddr> },
    /// Restart Muster, so that the new binary begins its trial.
    Try,
}

impl Step for MusterStep {
    fn declare(&self) -> Declaration {
        match self {
            Self::Fetch { .. } => Declaration {
                admission: None,
                guard: Guard::Managed,
                log: None,
                failure: Rule::MusterUpgrade,
                retry: Retry::After(Duration::from_secs(10)),
                writes: &[],
            },
            Self::Try => Declaration {
                admission: Some(Operation::UpgradeMuster),
                guard: Guard::Managed,
                log: Some(LogEntry::new("muster", "try-muster", "restart, and try the new Muster")),
                failure: Rule::MusterUpgrade,
                retry: Retry::NextTick,
                writes: &[],
            },
        }
    }

    fn is_same_work(&self, other: &Self) -> bool {
        self == other || matches!((self, other), (Self::Fetch { .. }, Self::Fetch { .. }))
    }
}
