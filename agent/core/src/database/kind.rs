//! Database kinds and certificate trust modes.

use std::path::PathBuf;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DatabaseKind {
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
}

impl DatabaseKind {
    /// The default port.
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
    /// No check and no encryption.
    Plain,
    /// Against the authorities in this file, or the system's if no file is given.
    Authorities(Option<PathBuf>),
}

/// Host and port, an IPv6 address in brackets.
pub fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
