//! One connection to the database, whichever kind it is.

use std::time::Duration;

use muster_core::database::DatabaseKind;
use muster_core::types::Known;

use super::sql::{ServerInfo, SqlError, SqlErrorKind, SqlRow};
use super::{DatabaseAddress, mysql, postgres};

/// How long a whole call may take.
const DEADLINE: Duration = Duration::from_secs(5);

/// How often a statement is tried after conflicts.
const MAX_ATTEMPTS: u32 = 10;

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
            // PostgreSQL always needs a database to connect to. Like kine, use `postgres`, which every server has.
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

    /// Runs a statement that creates something. It is no error if another client was faster: PostgreSQL
    /// reports that even with `IF NOT EXISTS`.
    pub(super) async fn create(&mut self, statement: &str) -> Result<(), SqlError> {
        match self.change(statement, &[]).await {
            Err(sql_error) if sql_error.why != SqlErrorKind::Exists => Err(sql_error),
            _ => Ok(()),
        }
    }

    /// The number that a query returns, if it returns one.
    pub(super) async fn number(&mut self, query: &str) -> Result<Option<i64>, SqlError> {
        Ok(self.ask(query, &[]).await?.first().and_then(|row| row.number(0)))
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
