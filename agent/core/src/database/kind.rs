//! Kinds of database, and of trust in its certificate.

use std::path::PathBuf;

/// The kind of database server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DatabaseKind {
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
}

impl DatabaseKind {
    /// The port where such a server listens when nobody says otherwise.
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

/// Host and port, an IPv6 address in brackets.
pub fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
