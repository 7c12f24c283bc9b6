//! The state of an adoption, in which Muster takes over a k3s that another tool has installed. Muster first only
//! watches. On an operator's order it makes a change (a "switch"), and rolls it back if k3s is then unhealthy.

use serde::{Deserialize, Serialize};

/// A change that needs one restart of k3s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Switch {
    /// From sqlite to etcd.
    Datastore,
    /// From the other tool's unit and settings to Muster's.
    Service,
}

/// ```text
/// Watching -> Switching -> Trying -> Done, or Watching after a switch of the datastore
///    ^            |          |
///    |            v          v
/// Resuming <- Reverting <- Stopping
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdoptionStep {
    /// Muster changes nothing about k3s, except that it adds the gate to k3s's unit.
    Watching,
    /// Muster is changing k3s's files and stopping k3s.
    Switching(Switch),
    /// k3s starts with the changed files.
    Trying(Switch),
    /// k3s did not become healthy with the changed files, and is being stopped.
    Stopping(Switch),
    /// The files are put back.
    Reverting(Switch),
    /// k3s starts as it did before.
    Resuming,
    /// The machine is a member like any other.
    Done,
}

impl AdoptionStep {
    /// Whether k3s's files may be half changed, so that it must not start.
    pub fn closes_gate(self) -> bool {
        matches!(self, Self::Switching(_) | Self::Stopping(_) | Self::Reverting(_))
    }
}

/// The adoption as it is stored in the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Adoption {
    pub step: AdoptionStep,
    /// Whether the cluster's data is still in sqlite.
    #[serde(default)]
    pub sqlite: bool,
    /// The number of an operator's latest order to take k3s over; 0 before the first.
    #[serde(default)]
    pub order: u64,
    /// Why the last switch was rolled back. It is tried again only after a new order.
    #[serde(default)]
    pub failed: Option<String>,
}

/// The adoption as other machines see it in this machine's claim.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct AdoptionClaim {
    pub order: u64,
    /// Whether Muster has not taken its k3s over yet.
    pub watched: bool,
    /// Whether the machine is in the middle of a switch.
    pub switching: bool,
    /// Why its k3s cannot be taken over. The text may name flags, but never their values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// Whether the obstacle appeared only when a switch was tried.
    pub failed: bool,
}
