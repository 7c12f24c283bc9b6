//! One connection to the database, whichever kind it is.

use std::net::SocketAddr;
use std::time::Duration;

use super::{DatabaseAddress, DatabaseKind, Fault, mysql, postgres};
use crate::types::Known;

/// How long a whole call may take.
const DEADLINE: Duration = Duration::from_secs(5);

/// The lowest acceptable connection limit: 50 for each of two servers.
const MIN_CONNECTIONS: u64 = 100;

/// How often a statement is tried after conflicts.
const MAX_ATTEMPTS: u32 = 10;

/// The kinds of failure that are handled differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SqlErrorKind {
    /// There is no such database.
    NoDatabase,
    /// There is no such table.
    NoTable,
    /// Another client has just created the same object.
    Exists,
    /// The server rolled the statement back after a conflict.
    Again,
    /// The user may not do this.
    Denied,
    /// Anything else.
    Other,
}

/// A failed statement. Its text never contains the password.
#[derive(Debug)]
pub(super) struct SqlError {
    pub why: SqlErrorKind,
    pub text: String,
}

impl From<String> for SqlError {
    fn from(text: String) -> Self {
        Self { why: SqlErrorKind::Other, text }
    }
}

/// One value of a row.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Cell {
    Null,
    /// A number, or 0 and 1 for a boolean.
    Number(i64),
    /// A text or bytes.
    Bytes(Vec<u8>),
}

/// One row of an answer.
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

    /// The number in this column.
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
#[derive(Debug)]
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
    let cause = if crate::config::is_variable(place.password.expose()) {
        "the password file holds a variable that was not replaced. Write the password there"
    } else {
        "the password is wrong, or there is no such user"
    };
    format!("it refuses the user {}: {cause}", place.user)
}

/// One connection.
pub(super) enum Session {
    Postgres(Box<postgres::PostgresSession>),
    Mysql(mysql::MysqlSession),
}

impl Session {
    /// Connects to the configured database.
    pub(super) async fn open(place: &DatabaseAddress) -> Result<Self, SqlError> {
        Self::to(place, Some(&place.database)).await
    }

    /// Connects to the server when the configured database is missing.
    pub(super) async fn open_server(place: &DatabaseAddress) -> Result<Self, SqlError> {
        Self::to(place, None).await
    }

    async fn to(place: &DatabaseAddress, database: Option<&str>) -> Result<Self, SqlError> {
        Ok(match place.kind {
            // As kine does: this database is on every server.
            DatabaseKind::Postgres => Session::Postgres(Box::new(
                postgres::PostgresSession::open(place, database.unwrap_or("postgres")).await?,
            )),
            DatabaseKind::Mysql => Session::Mysql(mysql::MysqlSession::open(place, database).await?),
        })
    }

    /// Runs one statement and returns its rows. Each `?` in it stands for the next of the values.
    pub(super) async fn ask(&mut self, statement: &str, values: &[&str]) -> Result<Vec<SqlRow>, SqlError> {
        match self {
            Session::Postgres(session) => session.ask(statement, values).await,
            Session::Mysql(session) => session.ask(statement, values).await,
        }
    }

    /// Runs one statement that returns no rows, and returns the number of changed rows. It retries if the
    /// server rolled the statement back after a conflict, as both kinds of server require.
    pub(super) async fn change(&mut self, statement: &str, values: &[&str]) -> Result<u64, SqlError> {
        let mut tries = 1;
        loop {
            let changed = match self {
                Session::Postgres(session) => session.change(statement, values).await,
                Session::Mysql(session) => session.change(statement, values).await,
            };
            match changed {
                Err(sql_error) if sql_error.why == SqlErrorKind::Again && tries < MAX_ATTEMPTS => {
                    tokio::time::sleep(Duration::from_millis(10) * tries).await;
                    tries += 1;
                }
                changed => return changed,
            }
        }
    }

    /// The server's properties, and the faults that would cause failures later.
    pub(super) async fn server(&mut self) -> Result<ServerInfo, SqlError> {
        match self {
            Session::Postgres(session) => session.server().await,
            Session::Mysql(session) => session.server().await,
        }
    }

    /// Like `server`, for a server that lacks this database.
    pub(super) async fn without(&mut self) -> Result<ServerInfo, SqlError> {
        match self {
            Session::Postgres(session) => session.without().await,
            Session::Mysql(session) => session.without().await,
        }
    }

    pub(super) async fn close(self) {
        match self {
            Session::Postgres(session) => session.close().await,
            Session::Mysql(session) => session.close().await,
        }
    }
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

/// The result of a whole call, within its deadline.
pub(super) async fn within<T>(
    place: &DatabaseAddress,
    call: impl Future<Output = Result<T, SqlError>>,
) -> Known<T> {
    match tokio::time::timeout(DEADLINE, call).await {
        Ok(Ok(value)) => Known::Yes(value),
        Ok(Err(sql_error)) => Known::unknown(place.to_string(), sql_error.text),
        Err(_) => {
            Known::unknown(place.to_string(), format!("it gave no answer for {} s", DEADLINE.as_secs()))
        }
    }
}
