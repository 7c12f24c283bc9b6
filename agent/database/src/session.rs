//! One connection to k3s's external database, which is PostgreSQL or MySQL.

use std::time::Duration;

use muster_core::database::DatabaseKind;
use muster_core::types::Known;

use super::sql::{ServerInfo, SqlError, SqlErrorKind, SqlRow};
use super::{DatabaseAddress, mysql, postgres};

/// The time limit for connecting, running all statements of one operation, and closing.
const DEADLINE: Duration = Duration::from_secs(5);

/// How often a statement is tried after conflicts.
const MAX_ATTEMPTS: u32 = 10;

pub(super) enum Session {
    Postgres(Box<postgres::PostgresSession>),
    Mysql(mysql::MysqlSession),
}

impl Session {
    pub(super) async fn open(address: &DatabaseAddress) -> Result<Self, SqlError> {
        Self::connect(address, Some(&address.database)).await
    }

    /// Connects to the server when the configured database is missing.
    pub(super) async fn open_server(address: &DatabaseAddress) -> Result<Self, SqlError> {
        Self::connect(address, None).await
    }

    async fn connect(address: &DatabaseAddress, database: Option<&str>) -> Result<Self, SqlError> {
        Ok(match address.kind {
            // PostgreSQL always needs a database to connect to. Like kine, use `postgres`, which every server has.
            DatabaseKind::Postgres => Session::Postgres(Box::new(
                postgres::PostgresSession::open(address, database.unwrap_or("postgres")).await?,
            )),
            DatabaseKind::Mysql => Session::Mysql(mysql::MysqlSession::open(address, database).await?),
        })
    }

    /// Runs one statement and returns its rows. Each `?` in it stands for the next of the values.
    pub(super) async fn query(&mut self, statement: &str, values: &[&str]) -> Result<Vec<SqlRow>, SqlError> {
        match self {
            Session::Postgres(session) => session.query(statement, values).await,
            Session::Mysql(session) => session.query(statement, values).await,
        }
    }

    /// Runs one statement that returns no rows, and returns the number of changed rows. It retries if the
    /// server rolled the statement back after a conflict, as both kinds of server require.
    pub(super) async fn execute(&mut self, statement: &str, values: &[&str]) -> Result<u64, SqlError> {
        let mut tries = 1;
        loop {
            let changed = match self {
                Session::Postgres(session) => session.execute(statement, values).await,
                Session::Mysql(session) => session.execute(statement, values).await,
            };
            match changed {
                Err(sql_error) if sql_error.kind == SqlErrorKind::Conflict && tries < MAX_ATTEMPTS => {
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
        match self.execute(statement, &[]).await {
            Err(sql_error) if sql_error.kind != SqlErrorKind::AlreadyExists => Err(sql_error),
            _ => Ok(()),
        }
    }

    pub(super) async fn query_number(&mut self, query: &str) -> Result<Option<i64>, SqlError> {
        Ok(self.query(query, &[]).await?.first().and_then(|row| row.number(0)))
    }

    /// The server's properties, and the faults that would cause failures later.
    pub(super) async fn inspect_server(&mut self) -> Result<ServerInfo, SqlError> {
        match self {
            Session::Postgres(session) => session.inspect_server().await,
            Session::Mysql(session) => session.inspect_server().await,
        }
    }

    /// Like `inspect_server`, for a server that lacks the configured database.
    pub(super) async fn inspect_server_without_database(&mut self) -> Result<ServerInfo, SqlError> {
        match self {
            Session::Postgres(session) => session.inspect_server_without_database().await,
            Session::Mysql(session) => session.inspect_server_without_database().await,
        }
    }

    pub(super) async fn close(self) {
        match self {
            Session::Postgres(session) => session.close().await,
            Session::Mysql(session) => session.close().await,
        }
    }
}

/// Awaits `call`. An error or a timeout makes the result unknown.
pub(super) async fn with_deadline<T>(
    address: &DatabaseAddress,
    call: impl Future<Output = Result<T, SqlError>>,
) -> Known<T> {
    match tokio::time::timeout(DEADLINE, call).await {
        Ok(Ok(value)) => Known::Yes(value),
        Ok(Err(sql_error)) => Known::unknown(address.to_string(), sql_error.text),
        Err(_) => {
            Known::unknown(address.to_string(), format!("it gave no answer for {} s", DEADLINE.as_secs()))
        }
    }
}
