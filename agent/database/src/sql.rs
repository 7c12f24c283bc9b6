//! The errors, rows and checks that PostgreSQL and MySQL have in common.

use std::net::SocketAddr;

use muster_core::database::Fault;

use super::DatabaseAddress;

/// The lowest acceptable connection limit: 50 for each of two servers.
const MIN_CONNECTIONS: u64 = 100;

/// The kinds of failure that are handled differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SqlErrorKind {
    NoDatabase,
    NoTable,
    /// Another client has just created the same object.
    Exists,
    /// The server rolled the statement back after a conflict.
    Again,
    /// The user may not do this.
    Denied,
    Other,
}

/// A failed statement. Its text never contains the password.
#[derive(Debug)]
pub(super) struct SqlError {
    pub why: SqlErrorKind,
    pub text: String,
}

impl<T: Into<String>> From<T> for SqlError {
    fn from(text: T) -> Self {
        Self { why: SqlErrorKind::Other, text: text.into() }
    }
}

/// The error for a query of the server's properties that returns no row.
pub(super) const NO_ROW: &str = "it says nothing of itself";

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
    pub(super) fn bytes(&self, at: usize) -> Option<&[u8]> {
        match self.0.get(at) {
            Some(Cell::Bytes(bytes)) => Some(bytes),
            _ => None,
        }
    }

    /// The text of this column, empty where it has no value.
    pub(super) fn text(&self, at: usize) -> String {
        String::from_utf8_lossy(self.bytes(at).unwrap_or_default()).into_owned()
    }

    pub(super) fn number(&self, at: usize) -> Option<i64> {
        match self.0.get(at) {
            Some(Cell::Number(number)) => Some(*number),
            _ => None,
        }
    }

    /// Whether this column is true.
    pub(super) fn is(&self, at: usize) -> bool {
        self.number(at).is_some_and(|number| number != 0)
    }
}

/// The properties of a database server.
#[derive(Debug, Default)]
pub(super) struct ServerInfo {
    pub release: String,
    /// The database has kine's table.
    pub kine: bool,
    /// The database has the table of the founder.
    pub founder: bool,
    /// The database has the table in which its last backup is noted.
    pub backup: bool,
    /// The faults that would cause failures later.
    pub faults: Vec<Fault>,
}

/// The fault of a server with this connection limit, if it is too low.
pub(super) fn too_few(takes: Option<i64>) -> Option<Fault> {
    let takes = u64::try_from(takes?).ok()?;
    (takes < MIN_CONNECTIONS).then_some(Fault::Connections { takes })
}

/// The message for a user that the server refuses.
pub(super) fn refused(place: &DatabaseAddress) -> String {
    let cause = if muster_sys::template::is_variable(place.password.expose()) {
        "the password file holds a variable that was not replaced. Write the password there"
    } else {
        "the password is wrong, or there is no such user"
    };
    format!("it refuses the user {}: {cause}", place.user)
}

/// The addresses of the database's host.
pub(super) async fn addresses(place: &DatabaseAddress) -> Result<Vec<SocketAddr>, SqlError> {
    let unknown = |why: String| SqlError::from(format!("the name {} is unknown: {why}", place.host));
    let found: Vec<_> = tokio::net::lookup_host((place.host.as_str(), place.port))
        .await
        .map_err(|error| unknown(error.to_string()))?
        .collect();
    if found.is_empty() { Err(unknown("it has no address".to_owned())) } else { Ok(found) }
}
