//! The one definition of "serves" and "is ready", for this machine, for claims and for the status.

use super::Role;

/// The signs that k3s works on a machine. An unknown sign counts as missing.
#[derive(Debug, Clone, Copy)]
pub struct ServiceSigns {
    pub role: Role,
    pub voter: Option<bool>,
    pub api: Option<bool>,
    pub ready: Option<bool>,
}

impl ServiceSigns {
    /// Whether it is a server that votes and whose API is ready. The cluster can then rely on it, even before it
    /// runs pods.
    pub fn serves(self) -> bool {
        self.role == Role::Server && self.voter == Some(true) && self.api == Some(true)
    }

    /// Whether it does all the work of its role: its Node is Ready, and a server also serves.
    pub fn is_ready(self) -> bool {
        self.ready == Some(true) && (self.role == Role::Agent || self.serves())
    }
}
