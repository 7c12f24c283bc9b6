//! The steps that free disk space: they delete old data that Muster has moved aside, and unused k3s binaries.

use std::mem::discriminant;
use std::path::PathBuf;
use std::time::Duration;

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::ledger::Branch;
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PruneStep {
    DeleteData(Prune),
    /// Delete the programs that k3s has unpacked for earlier releases.
    DeletePrograms,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prune {
    /// The cluster history that also holds the data. The machine must still be a member of it when it deletes.
    pub branch: Branch,
    pub paths: Vec<PathBuf>,
}

impl Prune {
    fn describe(&self) -> LogEntry {
        let paths = Vec::from_iter(self.paths.iter().map(|path| path.display().to_string()));
        let detail = format!("delete what the cluster also holds: {}", paths.join(", "));
        LogEntry::new("old data", "prune", detail)
    }
}

impl Step for PruneStep {
    fn declare(&self) -> Declaration {
        let (admission, guard, log) = match self {
            Self::DeleteData(data) => {
                (Some(Operation::Heal), Guard::MemberOf(data.branch.clone()), Some(data.describe()))
            }
            // This needs fewer checks, because k3s unpacks the binaries again if it needs them.
            Self::DeletePrograms => (None, Guard::Managed, None),
        };
        let retry = Retry::After(Duration::from_secs(300));
        Declaration { admission, guard, log, failure: Rule::DiscardFailed, retry, writes: &[] }
    }

    fn is_same_work(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other)
    }
}
