//! The address of a database, and the settings for connecting to it.

use std::fmt;
use std::path::PathBuf;

use muster_core::database::{DatabaseKind, DatabaseTrust, authority};
use muster_core::types::Secret;

/// The connection settings that k3s and Muster use for a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseAddress {
    pub kind: DatabaseKind,
    /// A host name or an IP address. An IPv6 address has no brackets.
    pub host: String,
    pub port: u16,
    pub database: String,
    pub user: String,
    pub password: Secret,
    /// How the database's certificate is checked.
    pub trust: DatabaseTrust,
    /// This machine's client certificate and key, if the database requires them.
    pub client_certificate: Option<(PathBuf, PathBuf)>,
}

impl fmt::Display for DatabaseAddress {
    /// Leaves out user and password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the database {} at {}", self.database, self.authority())
    }
}

impl DatabaseAddress {
    /// `host:port`, as in a URL.
    pub(super) fn authority(&self) -> String {
        authority(&self.host, self.port)
    }
}
