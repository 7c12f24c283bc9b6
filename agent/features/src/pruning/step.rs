//! The deletion of redundant data.

use std::path::PathBuf;
use std::time::Duration;

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, LogEntry, Retry, Step};
use muster_core::ledger::Lineage;
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prune {
    /// The lineage that also holds the data.
    pub lineage: Lineage,
    pub paths: Vec<PathBuf>,
}

impl Step for Prune {
    fn declare(&self) -> Declaration {
        let paths = Vec::from_iter(self.paths.iter().map(|path| path.display().to_string()));
        let detail = format!("delete what the cluster also holds: {}", paths.join(", "));
        Declaration {
            admission: Some(Operation::Heal),
            guard: Guard::MemberOf(self.lineage.clone()),
            log: Some(LogEntry::new("old data", "prune", detail)),
            failure: Rule::DiscardFailed,
            retry: Retry::After(Duration::from_secs(300)),
            writes: &[],
        }
    }

    fn is_same_work(&self, _: &Self) -> bool {
        true
    }
}
