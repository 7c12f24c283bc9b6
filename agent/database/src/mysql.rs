//! The connection to MySQL or MariaDB, and the checks of whether the server suits kine, k3s's SQL backend.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;

use muster_core::database::Fault;
use muster_core::types::first_cause;
use mysql_async::prelude::Queryable;
use mysql_async::{ClientIdentity, Conn, DriverError, OptsBuilder, Params, SslOpts, Value};

use super::sql::{self, Cell, NO_ROW_ERROR, ServerInfo, SqlError, SqlErrorKind, SqlRow};
use super::{DatabaseAddress, tls};

const MAX_PACKET_BYTES: usize = 16 << 20;
const IDLE_TIMEOUT_SECONDS: usize = 60;

pub(super) struct MysqlSession {
    connection: DropOnThread<Conn>,
    address: DatabaseAddress,
}

/// Drops a connection on a separate thread. If dropped inside tokio's runtime, `mysql_async` would leave a task
/// behind that waits forever for an unresponsive server.
struct DropOnThread<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Drop for DropOnThread<T> {
    fn drop(&mut self) {
        if let Some(value) = self.0.take() {
            // If no thread can be spawned, the value is dropped here after all.
            let _ = std::thread::Builder::new().spawn(move || drop(value));
        }
    }
}

impl<T: Send + 'static> DropOnThread<T> {
    fn get_mut(&mut self) -> Result<&mut T, SqlError> {
        self.0.as_mut().ok_or_else(|| "the connection is closed".into())
    }
}

impl MysqlSession {
    /// Connects to the server, with or without a database.
    pub(super) async fn open(address: &DatabaseAddress, database: Option<&str>) -> Result<Self, SqlError> {
        let encryption = read_tls_options(address)?;
        let addresses: Vec<_> = sql::resolve_host(address).await?.iter().map(SocketAddr::ip).collect();
        let options = OptsBuilder::default()
            .ip_or_hostname(&address.host)
            .tcp_port(address.port)
            .resolved_ips(Some(addresses))
            .user(Some(&address.user))
            .pass(Some(address.password.expose()))
            .db_name(database)
            .ssl_opts(encryption)
            .prefer_socket(false)
            .stmt_cache_size(0)
            // The driver would otherwise query the server for these two.
            .max_allowed_packet(Some(MAX_PACKET_BYTES))
            .wait_timeout(Some(IDLE_TIMEOUT_SECONDS));
        // The caller may time out and drop this future, which may already own a connection.
        let mut opening = DropOnThread(Some(Conn::new(options)));
        let opened = opening.get_mut()?.await;
        // The future has finished, so it can be dropped here, without a thread.
        opening.0 = None;
        let connection = opened.map_err(|error| sql_error(address, &error))?;
        Ok(Self { connection: DropOnThread(Some(connection)), address: address.clone() })
    }

    pub(super) async fn query(&mut self, statement: &str, values: &[&str]) -> Result<Vec<SqlRow>, SqlError> {
        let answer = self.connection.get_mut()?.exec(statement, params(values)).await;
        let rows: Vec<mysql_async::Row> = answer.map_err(|error| sql_error(&self.address, &error))?;
        Ok(rows.into_iter().map(|row| SqlRow(row.unwrap().into_iter().map(cell).collect())).collect())
    }

    /// Runs one statement that returns no rows. Returns the number of changed rows.
    pub(super) async fn execute(&mut self, statement: &str, values: &[&str]) -> Result<u64, SqlError> {
        let connection = self.connection.get_mut()?;
        connection
            .exec_drop(statement, params(values))
            .await
            .map_err(|error| sql_error(&self.address, &error))?;
        Ok(connection.affected_rows())
    }

    /// Whether the user may run this statement. The server checks it and does not run it.
    async fn is_permitted(&mut self, statement: &str) -> Result<bool, SqlError> {
        let connection = self.connection.get_mut()?;
        let prepared = match connection.prep(statement).await {
            Ok(prepared) => connection.close(prepared).await,
            Err(error) => Err(error),
        };
        match prepared.map_err(|error| sql_error(&self.address, &error)) {
            Err(sql_error) if sql_error.kind == SqlErrorKind::Denied => Ok(false),
            Err(sql_error) if sql_error.kind == SqlErrorKind::Other => Err(sql_error),
            // The remaining errors, such as a missing table or database, are not about permissions.
            Ok(()) | Err(_) => Ok(true),
        }
    }

    pub(super) async fn close(mut self) {
        if let Some(connection) = self.connection.0.take() {
            // An error while disconnecting changes nothing.
            let _ = connection.disconnect().await;
        }
    }

    /// The server's properties, and the faults that would cause failures later.
    pub(super) async fn inspect_server(&mut self) -> Result<ServerInfo, SqlError> {
        let mut server = self.inspect_server_without_database().await?;
        let tables: HashSet<_> = self.query(TABLES_QUERY, &[]).await?.iter().map(|row| row.text(0)).collect();
        server.has_kine_table = tables.contains("kine");
        server.has_founder_table = tables.contains("muster_founder");
        server.has_backup_table = tables.contains("muster_backup");

        for table in tables {
            if table.eq_ignore_ascii_case("kine") && table != "kine" {
                server.faults.push(Fault::NameDiffersInCase(table));
            }
        }
        if server.has_kine_table && !self.may_write_kine_table().await? {
            server.faults.push(Fault::Rights("write to the table kine".to_owned()));
        }
        Ok(server)
    }

    async fn may_write_kine_table(&mut self) -> Result<bool, SqlError> {
        for statement in KINE_WRITES {
            if !self.is_permitted(statement).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The part of `inspect_server` that also works if the configured database does not exist.
    pub(super) async fn inspect_server_without_database(&mut self) -> Result<ServerInfo, SqlError> {
        let database = self.address.database.clone();
        let rows = self.query(SERVER_QUERY, &[]).await?;
        let row = rows.first().ok_or(NO_ROW_ERROR)?;
        let version = row.text(0);
        let connection_limits = [row.number(1), row.number(2)];
        let names_ignore_case = row.is_true(3);

        // A limit of 0 means unlimited.
        let lowest_limit = connection_limits.into_iter().flatten().filter(|limit| *limit > 0).min();
        let mut faults = Vec::from_iter(sql::check_connection_limit(lowest_limit));
        let setting_faults = self.check_settings().await?;
        faults.extend(setting_faults);
        if !names_ignore_case {
            for row in self.query(DATABASES_QUERY, &[&database]).await? {
                let name = row.text(0);
                if name != database {
                    faults.push(Fault::NameDiffersInCase(name));
                }
            }
        }
        let escaped_name = database.replace('`', "``");
        if !self.is_permitted(&format!("CREATE TABLE `{escaped_name}`.muster_rights (id INTEGER)")).await? {
            faults.push(Fault::Rights(format!("create tables in the database {database}")));
        }
        Ok(ServerInfo { release: release(&version), faults, ..ServerInfo::default() })
    }

    /// The faults in the server's global variables.
    async fn check_settings(&mut self) -> Result<Vec<Fault>, SqlError> {
        let mut settings = BTreeMap::new();
        for row in self.query(SETTINGS_QUERY, &[]).await? {
            settings.insert(row.text(0).to_ascii_lowercase(), row.text(1));
        }
        let is_on =
            |name: &str| settings.get(name).is_some_and(|value| !matches!(value.as_str(), "OFF" | "0"));

        let mut faults = Vec::new();
        let id_step = settings.get("auto_increment_increment").and_then(|step| step.parse::<u64>().ok());
        if let Some(step) = id_step
            && step > 1
        {
            faults.push(Fault::AutoIncrementStep(step));
        }
        if is_on("innodb_snapshot_isolation") {
            faults.push(Fault::Isolation);
        }
        if is_on("read_only") {
            faults.push(Fault::Rights("write: the server takes no writes, as a replica does".to_owned()));
        }
        Ok(faults)
    }
}

/// `None` for an unencrypted connection.
fn read_tls_options(address: &DatabaseAddress) -> Result<Option<SslOpts>, SqlError> {
    let Some(authorities) = tls::read_cas(address)? else { return Ok(None) };
    let roots = authorities.iter().map(|ca| ca.to_vec().into()).collect();
    let identity = match &address.client_certificate {
        None => None,
        Some((certificate, key)) => {
            let certificate = tls::read_file(certificate)?;
            let key = tls::read_file(key)?;
            Some(ClientIdentity::new(certificate.into(), key.into()))
        }
    };
    let options = SslOpts::default().with_disable_built_in_roots(true).with_root_certs(roots);
    Ok(Some(options.with_client_identity(identity)))
}

const SERVER_QUERY: &str = "
    SELECT VERSION(), @@max_connections, @@max_user_connections, @@lower_case_table_names";

/// These are read with `SHOW` instead of `@@name`, because some releases lack them, or report them as a word.
const SETTINGS_QUERY: &str = "SHOW GLOBAL VARIABLES
    WHERE variable_name IN ('read_only', 'auto_increment_increment', 'innodb_snapshot_isolation')";

/// Kine's table and Muster's, in any letter case.
const TABLES_QUERY: &str = "SELECT table_name FROM information_schema.tables
    WHERE table_schema = DATABASE() AND lower(table_name) IN ('kine', 'muster_founder', 'muster_backup')";

/// The databases of this name, in any letter case.
const DATABASES_QUERY: &str =
    "SELECT schema_name FROM information_schema.schemata WHERE lower(schema_name) = lower(?)";

/// The writes that k3s regularly makes to kine's table.
const KINE_WRITES: [&str; 3] = [
    "INSERT INTO kine (name) VALUES ('')",
    "UPDATE kine SET lease = 0 WHERE id = 0",
    "DELETE FROM kine WHERE id = 0",
];

/// Shortens a version such as `10.11.19-MariaDB-0+deb12u1`.
fn release(version: &str) -> String {
    let number = version.split('-').next().unwrap_or_default();
    format!("{} {number}", if version.contains("MariaDB") { "MariaDB" } else { "MySQL" })
}

fn params(values: &[&str]) -> Params {
    if values.is_empty() {
        return Params::Empty;
    }
    Params::Positional(values.iter().map(|value| Value::Bytes(value.as_bytes().to_vec())).collect())
}

fn cell(value: Value) -> Cell {
    match value {
        Value::Bytes(bytes) => Cell::Bytes(bytes),
        Value::Int(number) => Cell::Number(number),
        Value::UInt(number) => Cell::Number(i64::try_from(number).unwrap_or(i64::MAX)),
        _ => Cell::Null,
    }
}

fn sql_error(address: &DatabaseAddress, error: &mysql_async::Error) -> SqlError {
    let refusal = match error {
        mysql_async::Error::Server(refusal) => refusal,
        mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer) => {
            return "the server does not encrypt connections".into();
        }
        mysql_async::Error::Driver(DriverError::UnknownAuthPlugin { name }) => {
            return format!("it asks for the password in a way that Muster does not know: {name}").into();
        }
        other => return tls::explain_error(address, other).unwrap_or_else(|| first_cause(other)).into(),
    };
    let kind = match refusal.code {
        1049 => SqlErrorKind::NoDatabase,
        1146 => SqlErrorKind::NoTable,
        1007 | 1050 | 1062 => SqlErrorKind::AlreadyExists,
        // A record has changed, a lock has timed out, or a deadlock.
        1020 | 1205 | 1213 => SqlErrorKind::Conflict,
        1044 | 1142 | 1143 | 1227 | 1370 => SqlErrorKind::Denied,
        _ => SqlErrorKind::Other,
    };
    let is_failed_login = refusal.code == 1045;
    let text = if is_failed_login {
        sql::explain_failed_login(address)
    } else {
        format!("it says: {}", refusal.message)
    };
    SqlError { kind, text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_named_as_people_name_them() {
        assert_eq!(release("10.11.19-MariaDB-0+deb12u1"), "MariaDB 10.11.19");
        assert_eq!(release("8.0.36"), "MySQL 8.0.36");
    }
}
