//! The role that a machine wants, and the one that it has.

use std::borrow::Cow;

use serde::de::value::{Error as ValueError, StrDeserializer};
use serde::{Deserialize, Deserializer, Serialize};

/// The role asked for in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[serde(rename_all = "lowercase")]
pub enum WantedRole {
    /// Server while servers are wanted, agent otherwise.
    #[default]
    Auto,
    /// Server; agent, with a reason, when servers are full.
    Server,
    /// Agent always: never votes, never creates a cluster.
    Agent,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

/// The role a node has taken in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// None yet.
    #[default]
    Undecided,
    /// Runs `k3s server`.
    Server,
    /// Runs `k3s agent`.
    Agent,
    /// A value from a newer version, allowed only in gossip. Such a machine counts neither as serving nor as
    /// empty. Muster refuses its own state file if that has this value.
    #[serde(skip_deserializing)]
    Unknown,
}

/// Reads a role that another version may have written.
pub fn role_or_unknown<'de, D: Deserializer<'de>>(value: D) -> Result<Role, D::Error> {
    let word = Cow::<'de, str>::deserialize(value)?;
    Ok(Role::deserialize(StrDeserializer::<ValueError>::new(&word)).unwrap_or(Role::Unknown))
}
