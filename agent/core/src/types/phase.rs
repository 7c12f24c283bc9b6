//! Where a machine is in its life cycle. The phase is computed anew on every tick of the control loop.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The phase of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The host is being prepared: swap, modules, sysctls, the k3s binary.
    Preparing,
    /// It knows no cluster, and has found too few peers to create one.
    Seeking,
    /// The machines are electing the founder, which will create the cluster.
    Electing,
    /// This node runs, or is about to run, a new cluster that the other founders have not approved yet.
    Founding,
    /// It knows the cluster, and its k3s is joining.
    Joining,
    /// k3s runs here in its role and the node is ready.
    Serving,
    /// It was serving, and something that it needs is missing now.
    Degraded,
    /// Nothing more happens until an operator acts or the named cause is gone.
    Parked,
    /// A value from a newer version.
    ///
    /// Never this node's own phase, and never treated as any of the others.
    #[serde(other)]
    Unknown,
}

impl Phase {
    /// The display name.
    pub fn word(self) -> &'static str {
        match self {
            Phase::Preparing => "preparing",
            Phase::Seeking => "seeking",
            Phase::Electing => "electing",
            Phase::Founding => "founding",
            Phase::Joining => "joining",
            Phase::Serving => "serving",
            Phase::Degraded => "degraded",
            Phase::Parked => "parked",
            Phase::Unknown => "unknown",
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}
