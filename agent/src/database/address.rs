//! Which database, and how it is reached.

use std::fmt;
use std::path::PathBuf;

use crate::core::Secret;

/// The kind of database server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DatabaseKind {
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
}

impl DatabaseKind {
    /// The port where such a server listens when nobody says otherwise.
    #[must_use]
    pub fn port(self) -> u16 {
        match self {
            DatabaseKind::Postgres => 5432,
            DatabaseKind::Mysql => 3306,
        }
    }
}

/// How the database's certificate is checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DatabaseTrust {
    /// Not at all: nothing is encrypted.
    Plain,
    /// By the authorities in this file; by the system's where there is none.
    Authorities(Option<PathBuf>),
}

/// A database as k3s and Muster reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseAddress {
    pub kind: DatabaseKind,
    /// A name or an address, an IPv6 address without brackets.
    pub host: String,
    pub port: u16,
    /// The database's name.
    pub database: String,
    pub user: String,
    pub password: Secret,
    /// How its certificate is checked.
    pub trust: DatabaseTrust,
    /// This machine's client certificate and key, if the database requires them.
    pub client: Option<(PathBuf, PathBuf)>,
}

impl fmt::Display for DatabaseAddress {
    /// Leaves out user and password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the database {} at {}", self.database, self.authority())
    }
}

impl DatabaseAddress {
    /// Host and port, an IPv6 address in brackets.
    pub(super) fn authority(&self) -> String {
        authority(&self.host, self.port)
    }
}

/// Host and port, an IPv6 address in brackets.
pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
