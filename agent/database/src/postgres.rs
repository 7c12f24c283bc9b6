//! The connection to PostgreSQL, and the checks of whether the server suits k3s, which stores the cluster in the
//! table `kine`.

use std::error::Error;
use std::time::Duration;

use muster_core::database::Fault;
use muster_core::types::first_cause;
use tokio::net::TcpStream;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{Client, Config, Connection, Statement};

use super::DatabaseAddress;
use super::sql::{self, Cell, NO_ROW_ERROR, ServerInfo, SqlError, SqlErrorKind, SqlRow};
use super::tls::{self, Connector, EncryptedStream};

/// The time limit of the test for a connection pooler, which needs a second connection.
const POOLER_TEST_TIMEOUT: Duration = Duration::from_secs(1);

/// One connection. It is polled only while a query waits, so it ends with its owner.
pub(super) struct PostgresSession {
    client: Client,
    connection: Connection<TcpStream, EncryptedStream>,
    address: DatabaseAddress,
    local_port: u16,
}

impl PostgresSession {
    pub(super) async fn open(address: &DatabaseAddress, database: &str) -> Result<Self, SqlError> {
        let connector = Connector::new(address)?;
        let addresses = sql::resolve_host(address).await?;
        let no_connection = |error: std::io::Error| SqlError::from(format!("no connection: {error}"));
        let stream = TcpStream::connect(&*addresses).await.map_err(no_connection)?;
        let local_port = stream.local_addr().map_err(no_connection)?.port();
        let mut config = Config::new();
        config
            .user(&address.user)
            .password(address.password.expose())
            .dbname(database)
            .application_name("muster")
            .ssl_mode(if connector.encrypts() { SslMode::Require } else { SslMode::Disable });
        let (client, connection) =
            config.connect_raw(stream, connector).await.map_err(|error| sql_error(address, &error))?;
        Ok(Self { client, connection, address: address.clone(), local_port })
    }

    /// Runs a query that leaves no state on the server, so that a pooler may use any connection.
    pub(super) async fn query(&mut self, statement: &str, values: &[&str]) -> Result<Vec<SqlRow>, SqlError> {
        let (statement, values) = (number_placeholders(statement), text_parameters(values));
        let rows =
            drive(&self.address, &mut self.connection, self.client.query_typed(&statement, &values)).await?;
        rows.iter()
            .map(|row| (0..row.len()).map(|at| row.try_get(at)).collect::<Result<_, _>>().map(SqlRow))
            .collect::<Result<_, _>>()
            .map_err(|error| sql_error(&self.address, &error))
    }

    /// Runs one statement that returns no rows. Returns the number of changed rows.
    pub(super) async fn execute(&mut self, statement: &str, values: &[&str]) -> Result<u64, SqlError> {
        let (statement, values) = (number_placeholders(statement), text_parameters(values));
        drive(&self.address, &mut self.connection, self.client.execute_typed(&statement, &values)).await
    }

    pub(super) async fn close(self) {
        drop(self.client);
        // The connection ends by itself once the client is dropped. An error while closing changes nothing.
        let _ = self.connection.await;
    }
}

/// Awaits an answer while polling the connection.
async fn drive<T>(
    address: &DatabaseAddress,
    connection: &mut Connection<TcpStream, EncryptedStream>,
    answer: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, SqlError> {
    let answer = tokio::select! {
        biased;
        answer = answer => answer,
        ended = connection => match ended {
            Err(error) => Err(error),
            Ok(()) => return Err("the server ended the connection".into()),
        },
    };
    answer.map_err(|error| sql_error(address, &error))
}

fn text_parameters<'a>(values: &'a [&str]) -> Vec<(&'a (dyn ToSql + Sync), Type)> {
    values.iter().map(|value| (value as &(dyn ToSql + Sync), Type::TEXT)).collect()
}

/// The statement with `$1`, `$2` in the place of each `?`.
fn number_placeholders(statement: &str) -> String {
    let mut parts = statement.split('?');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.zip(1..).fold(first, |text, (part, number)| format!("{text}${number}{part}"))
}

impl<'a> FromSql<'a> for Cell {
    fn from_sql(sql_type: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(match *sql_type {
            Type::BOOL => Cell::Number(bool::from_sql(sql_type, raw)?.into()),
            Type::INT2 => Cell::Number(i16::from_sql(sql_type, raw)?.into()),
            Type::INT4 => Cell::Number(i32::from_sql(sql_type, raw)?.into()),
            Type::INT8 => Cell::Number(i64::from_sql(sql_type, raw)?),
            _ => Cell::Bytes(raw.to_vec()),
        })
    }

    fn from_sql_null(_: &Type) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Cell::Null)
    }

    fn accepts(sql_type: &Type) -> bool {
        let numbers = [Type::BOOL, Type::INT2, Type::INT4, Type::INT8];
        numbers.contains(sql_type) || [Type::TEXT, Type::VARCHAR, Type::NAME, Type::BYTEA].contains(sql_type)
    }
}

fn sql_error(address: &DatabaseAddress, error: &tokio_postgres::Error) -> SqlError {
    let Some(refusal) = error.as_db_error() else {
        return tls::explain_error(address, error).unwrap_or_else(|| first_cause(error)).into();
    };
    let code = refusal.code();
    let kind = match *code {
        SqlState::INVALID_CATALOG_NAME => SqlErrorKind::NoDatabase,
        SqlState::UNDEFINED_TABLE => SqlErrorKind::NoTable,
        SqlState::DUPLICATE_DATABASE
        | SqlState::DUPLICATE_TABLE
        | SqlState::DUPLICATE_OBJECT
        | SqlState::UNIQUE_VIOLATION => SqlErrorKind::AlreadyExists,
        SqlState::T_R_SERIALIZATION_FAILURE | SqlState::T_R_DEADLOCK_DETECTED | SqlState::OBJECT_IN_USE => {
            SqlErrorKind::Conflict
        }
        SqlState::INSUFFICIENT_PRIVILEGE | SqlState::INVALID_AUTHORIZATION_SPECIFICATION => {
            SqlErrorKind::Denied
        }
        _ => SqlErrorKind::Other,
    };
    let text = if *code == SqlState::INVALID_PASSWORD {
        sql::explain_failed_login(address)
    } else {
        format!("it says: {}", refusal.message())
    };
    SqlError { kind, text }
}

/// Returns one row, which starts with the version. [`PostgresSession::inspect_server`] names the other columns.
const SERVER_QUERY: &str = "
    SELECT current_setting('server_version'),
        (SELECT min(most) FROM (VALUES
            (current_setting('max_connections')::int8),
            ((SELECT datconnlimit::int8 FROM pg_database WHERE datname = current_database())),
            ((SELECT rolconnlimit::int8 FROM pg_roles WHERE rolname = current_user))
        ) AS limits (most) WHERE most >= 0),
        current_setting('transaction_read_only') = 'on',
        current_schema()::text,
        coalesce(has_schema_privilege(current_schema(), 'CREATE'), false),
        to_regclass('kine') IS NOT NULL,
        coalesce((SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = to_regclass('kine')), true),
        (SELECT min(datname::text) FROM pg_database
            WHERE lower(datname) = lower(current_database()) AND datname <> current_database()),
        (SELECT min(relname::text) FROM pg_class
            WHERE lower(relname) = 'kine' AND relname <> 'kine' AND pg_table_is_visible(oid)),
        inet_client_port(),
        to_regclass('muster_founder') IS NOT NULL,
        to_regclass('muster_backup') IS NOT NULL";

/// For a missing database: the version, the connection limit, whether this user may create databases, and a
/// database whose name differs only in case.
const MISSING_DATABASE_QUERY: &str = "
    SELECT current_setting('server_version'), current_setting('max_connections')::int8,
        (SELECT rolcreatedb OR rolsuper FROM pg_roles WHERE rolname = current_user),
        (SELECT min(datname::text) FROM pg_database WHERE lower(datname) = lower(?))";

/// Identifies the backend: the server process that handles the query.
const BACKEND_QUERY: &str =
    "SELECT pid || ' since ' || backend_start FROM pg_stat_activity WHERE pid = pg_backend_pid()";

/// Whether kine's table sorts names bytewise, as k3s needs, and its collation. A language's collation ignores
/// the slash, or puts `a` before `B`.
const COLLATION_QUERY: &str = "
    SELECT sample.name < '/a0' AND sample.name > '/B', (
        SELECT CASE collname WHEN 'default' THEN datcollate::text ELSE collname::text END
        FROM pg_attribute JOIN pg_collation ON pg_collation.oid = attcollation, pg_database
        WHERE attrelid = to_regclass('kine') AND attname = 'name' AND datname = current_database())
    FROM (SELECT name FROM kine WHERE false UNION ALL SELECT '/a/b') AS sample";

impl PostgresSession {
    /// The server's properties, and the faults that would cause failures later.
    pub(super) async fn inspect_server(&mut self) -> Result<ServerInfo, SqlError> {
        let rows = self.query(SERVER_QUERY, &[]).await?;
        let row = rows.first().ok_or(NO_ROW_ERROR)?;
        let lowest_connection_limit = row.number(1);
        let has_kine_table = row.is_true(5);
        // Another database and another table, whose names differ from k3s's only in case.
        let lookalike_names = [row.text(7), row.text(8)];
        let client_port = row.number(9);
        let has_founder_table = row.is_true(10);
        let has_backup_table = row.is_true(11);

        let mut faults = Vec::from_iter(sql::check_connection_limit(lowest_connection_limit));
        faults.extend(list_missing_rights(row));
        faults.extend(
            lookalike_names.into_iter().filter(|name| !name.is_empty()).map(Fault::NameDiffersInCase),
        );
        if has_kine_table {
            faults.extend(self.check_collation().await?);
        }
        // If the server sees another port than this client uses, something relays the connection.
        let may_be_behind_pooler = client_port != Some(self.local_port.into());
        if may_be_behind_pooler && self.forgets_statements().await {
            faults.push(Fault::Pooled);
        }

        Ok(ServerInfo {
            release: read_release(row),
            has_kine_table,
            has_founder_table,
            has_backup_table,
            faults,
        })
    }

    /// A fault if the table `kine` does not sort bytewise.
    async fn check_collation(&mut self) -> Result<Option<Fault>, SqlError> {
        let rows = self.query(COLLATION_QUERY, &[]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let sorts_bytewise = row.is_true(0);
        let collation = row.text(1);
        Ok(if sorts_bytewise { None } else { Some(Fault::Collation(collation)) })
    }

    /// Whether a connection pooler in front of the server loses prepared statements between transactions. That
    /// breaks k3s, which prepares each statement once per connection.
    async fn forgets_statements(&mut self) -> bool {
        let outcome = tokio::time::timeout(POOLER_TEST_TIMEOUT, self.run_pooler_test()).await;
        // A timeout or a failure of the second connection is no fault: a pooler that gives each client its own
        // backend may have none left.
        matches!(outcome, Ok(Ok(true)))
    }

    /// Prepares a statement, lets a second connection occupy the backend that prepared it, and runs it again.
    /// Returns true if the statement was lost, and an error if the second connection failed.
    async fn run_pooler_test(&mut self) -> Result<bool, SqlError> {
        let mut second = PostgresSession::open(&self.address, &self.address.database).await?;
        let prepared = drive(&self.address, &mut self.connection, self.client.prepare(BACKEND_QUERY)).await;
        let Ok(prepared) = prepared else { return Ok(true) };
        let first_run = self.query_backend_prepared(&prepared).await;
        // An open transaction occupies a backend.
        let transaction = second.execute_simple("BEGIN").await;

        let is_lost = match (first_run, transaction) {
            (Ok(own_backend), Ok(())) => {
                let is_own_backend_taken = second.query_backend().await? == own_backend;
                // The next run then gets another backend, and fails unless the pooler prepares the statement there.
                is_own_backend_taken && self.query_backend_prepared(&prepared).await.is_err()
            }
            // The statement was lost before its first run, or the pooler pools by statement and so refuses `BEGIN`.
            _ => true,
        };
        let _ = second.execute_simple("ROLLBACK").await;
        second.close().await;
        Ok(is_lost)
    }

    async fn query_backend_prepared(&mut self, prepared: &Statement) -> Result<String, SqlError> {
        let row = drive(&self.address, &mut self.connection, self.client.query_one(prepared, &[])).await?;
        row.try_get(0).map_err(|error| sql_error(&self.address, &error))
    }

    async fn query_backend(&mut self) -> Result<String, SqlError> {
        let rows = self.query(BACKEND_QUERY, &[]).await?;
        Ok(rows.first().ok_or(NO_ROW_ERROR)?.text(0))
    }

    async fn execute_simple(&mut self, statement: &str) -> Result<(), SqlError> {
        drive(&self.address, &mut self.connection, self.client.batch_execute(statement)).await
    }

    pub(super) async fn inspect_server_without_database(&mut self) -> Result<ServerInfo, SqlError> {
        let database = self.address.database.clone();
        let rows = self.query(MISSING_DATABASE_QUERY, &[&database]).await?;
        let row = rows.first().ok_or(NO_ROW_ERROR)?;
        let connection_limit = row.number(1);
        let may_create_databases = row.is_true(2);
        let lookalike_name = row.text(3);

        let mut faults = Vec::from_iter(sql::check_connection_limit(connection_limit));
        if !may_create_databases {
            faults.push(Fault::Rights(format!("create the database {database}")));
        }
        if !lookalike_name.is_empty() {
            faults.push(Fault::NameDiffersInCase(lookalike_name));
        }
        Ok(ServerInfo { release: read_release(row), faults, ..ServerInfo::default() })
    }
}

fn read_release(row: &SqlRow) -> String {
    format!("PostgreSQL {}", row.text(0).split(' ').next().unwrap_or_default())
}

/// What the user may not do, according to the row of [`SERVER_QUERY`].
fn list_missing_rights(row: &SqlRow) -> Vec<Fault> {
    let is_read_only = row.is_true(2);
    let schema = row.text(3);
    let may_create_tables = row.is_true(4);
    let may_change_kine_table = row.is_true(6);

    let mut faults = Vec::new();
    if is_read_only {
        faults.push(Fault::Rights("write: the server takes no writes, as a standby does".to_owned()));
    }
    if schema.is_empty() {
        faults.push(Fault::Rights("create tables: no schema of its search path exists".to_owned()));
    } else if !may_create_tables {
        faults.push(Fault::Rights(format!("create tables in the schema {schema}")));
    }
    if !may_change_kine_table {
        faults.push(Fault::Rights("change the table kine: it belongs to another user".to_owned()));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_has_its_number() {
        assert_eq!(number_placeholders("a = ? AND b = ?"), "a = $1 AND b = $2");
        assert_eq!(number_placeholders("SELECT 1"), "SELECT 1");
    }
}
