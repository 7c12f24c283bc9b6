//! The one definition of a healthy cluster. Every command, the status page, the monitor and the metrics use it.
//!
//! Health follows from the findings, and those follow from outcomes: the machines and their Nodes, the queue of
//! operations, backups, manifests, volumes, disks, and machines that are refused. An outcome that is bad or unknown
//! becomes a finding once it has lasted for [`PATIENCE`], whether or not a rule knows its cause.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Status;
use super::findings::{Finding, FindingContext, FixedBy, findings};

/// How long an outcome may be bad or unknown without a finding. A restart of k3s takes less time.
pub const PATIENCE: Duration = Duration::from_secs(120);
/// How long a finding must last before a machine tells the others.
pub const SHARING_DELAY: Duration = Duration::from_secs(60);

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

/// An outcome that a machine must check before it may call the cluster healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Nodes,
    Manifests,
    Volumes,
    Disk,
}

/// Whether the latest check of each subject has worked, or why not. A missing entry counts as a failure.
pub type Checks = BTreeMap<Subject, Result<(), String>>;
