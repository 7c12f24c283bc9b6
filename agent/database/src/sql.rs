//! The errors, rows and checks that PostgreSQL and MySQL have in common.

use std::net::SocketAddr;

use muster_core::database::Fault;

use super::DatabaseAddress;

/// The lowest acceptable connection limit: 50 for each of two k3s servers.
const MIN_CONNECTIONS: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SqlErrorKind {
    NoDatabase,
    NoTable,
    /// Another client has just created the same object.
    AlreadyExists,
    /// The server rolled the statement back after a conflict.
    Conflict,
    /// The user may not do this.
    Denied,
    Other,
}

/// A failed statement. Its text never contains the password.
#[derive(Debug)]
pub(super) struct SqlError {
    pub kind: SqlErrorKind,
    pub text: String,
}

impl<T: Into<String>> From<T> for SqlError {
    fn from(text: T) -> Self {
        Self { kind: SqlErrorKind::Other, text: text.into() }
    }
}

/// The error for a query of the server's properties that returns no row.
pub(super) const NO_ROW_ERROR: &str = "it says nothing of itself";

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Cell {
    Null,
    /// A number, or 0 and 1 for a boolean.
    Number(i64),
    /// A text or bytes.
    Bytes(Vec<u8>),
}

#[derive(Debug)]
pub(super) struct SqlRow(pub Vec<Cell>);

impl SqlRow {
    /// The bytes of this column; none where it has no value.
    pub(super) fn bytes(&self, column: usize) -> Option<&[u8]> {
        match self.0.get(column) {
            Some(Cell::Bytes(bytes)) => Some(bytes),
            _ => None,
        }
    }

    /// The text of this column, empty where it has no value.
    pub(super) fn text(&self, column: usize) -> String {
        String::from_utf8_lossy(self.bytes(column).unwrap_or_default()).into_owned()
    }

    pub(super) fn number(&self, column: usize) -> Option<i64> {
        match self.0.get(column) {
            Some(Cell::Number(number)) => Some(*number),
            _ => None,
        }
    }

    pub(super) fn is_true(&self, column: usize) -> bool {
        self.number(column).is_some_and(|number| number != 0)
    }
}

#[derive(Debug, Default)]
pub(super) struct ServerInfo {
    pub release: String,
    /// Kine is k3s's SQL backend. The founder table and the backup table are Muster's.
    pub has_kine_table: bool,
    pub has_founder_table: bool,
    pub has_backup_table: bool,
    /// The faults that would cause failures later.
    pub faults: Vec<Fault>,
}

pub(super) fn check_connection_limit(limit: Option<i64>) -> Option<Fault> {
    let limit = u64::try_from(limit?).ok()?;
    (limit < MIN_CONNECTIONS).then_some(Fault::Connections { takes: limit })
}

pub(super) fn explain_failed_login(address: &DatabaseAddress) -> String {
    let cause = if muster_sys::template::is_variable(address.password.expose()) {
        "the password file holds a variable that was not replaced. Write the password there"
    } else {
        "the password is wrong, or there is no such user"
    };
    format!("it refuses the user {}: {cause}", address.user)
}

pub(super) async fn resolve_host(address: &DatabaseAddress) -> Result<Vec<SocketAddr>, SqlError> {
    let unknown = |why: String| SqlError::from(format!("the name {} is unknown: {why}", address.host));
    let found: Vec<_> = tokio::net::lookup_host((address.host.as_str(), address.port))
        .await
        .map_err(|error| unknown(error.to_string()))?
        .collect();
    if found.is_empty() { Err(unknown("it has no address".to_owned())) } else { Ok(found) }
}
