//! The one definition of a healthy cluster. Every command, the status page, the monitor and the metrics use it.
//!
//! Health follows from the findings, and those follow from outcomes: the machines and their Nodes, the queue of
//! operations, backups, manifests, volumes, disks, and machines that are refused. An outcome that is bad or unknown
//! becomes a finding once it has lasted for [`PATIENCE`], whether or not a rule knows its cause.

use super::Status;
pub use super::checks::{Checks, PATIENCE, SHARING_DELAY, Subject};
use super::findings::{Finding, FindingContext, FixedBy, findings};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// Nothing is wrong. There may be remarks.
    Healthy,
    /// Muster is fixing something, or a planned operation has not finished.
    InProgress,
    NeedsOperator,
}

impl Health {
    /// The most serious finding decides.
    pub fn of(found: &[Finding]) -> Self {
        match found.iter().map(|finding| finding.fixed_by).min() {
            None | Some(FixedBy::Nobody) => Self::Healthy,
            Some(FixedBy::Muster) => Self::InProgress,
            Some(FixedBy::You) => Self::NeedsOperator,
        }
    }
}

impl Status {
    /// The findings at the time when this status was written.
    pub fn findings(&self) -> Vec<Finding> {
        findings(self, &FindingContext { now_unix: self.written_unix, ..FindingContext::default() })
    }

    pub fn health(&self) -> Health {
        Health::of(&self.findings())
    }
}
