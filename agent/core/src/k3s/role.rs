//! The two roles of k3s.

use std::fmt;

use crate::gossip::Role;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum K3sRole {
    Server,
    Agent,
}

impl K3sRole {
    /// The k3s role for a machine's role in the cluster; `None` while that is undecided.
    pub fn of(role: Role) -> Option<Self> {
        match role {
            Role::Server => Some(K3sRole::Server),
            Role::Agent => Some(K3sRole::Agent),
            Role::Undecided | Role::Unknown => None,
        }
    }

    /// Name of its service, without suffix.
    pub fn service(self) -> &'static str {
        match self {
            K3sRole::Server => "k3s",
            K3sRole::Agent => "k3s-agent",
        }
    }

    /// Its k3s subcommand, which is also the argument of `muster gate`.
    pub fn word(self) -> &'static str {
        match self {
            K3sRole::Server => "server",
            K3sRole::Agent => "agent",
        }
    }
}

impl fmt::Display for K3sRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}
