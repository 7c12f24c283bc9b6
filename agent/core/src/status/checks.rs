//! What a machine must check for the health, and how long a fault may last unreported.

use std::collections::BTreeMap;
use std::time::Duration;

/// How long an outcome may be bad or unknown without a finding. A restart of k3s takes less time.
pub const PATIENCE: Duration = Duration::from_secs(120);
/// How long a finding must last before a machine tells the others.
pub const SHARING_DELAY: Duration = Duration::from_secs(60);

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
