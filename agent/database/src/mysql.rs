//! The connection to MySQL or MariaDB, and the checks of whether the server suits k3s.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;

use muster_core::database::Fault;
use muster_core::types::first_cause;
use mysql_async::prelude::Queryable;
use mysql_async::{ClientIdentity, Conn, DriverError, OptsBuilder, Params, SslOpts, Value};

use super::sql::{self, Cell, NO_ROW, ServerInfo, SqlError, SqlErrorKind, SqlRow};
use super::{DatabaseAddress, tls};

pub(super) struct MysqlSession {
    connection: DropOnThread<Conn>,
    place: DatabaseAddress,
}

/// Drops a driver's value on its own thread. Inside the runtime, the driver would leave a task behind that
/// waits forever for an unresponsive server.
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
    pub(super) async fn open(place: &DatabaseAddress, database: Option<&str>) -> Result<Self, SqlError> {
        let encryption = match tls::authorities(place)? {
            None => None,
            Some(authorities) => {
                let roots = authorities.iter().map(|one| one.to_vec().into()).collect();
                let identity = match &place.client {
                    None => None,
                    Some((certificate, key)) => {
                        Some(ClientIdentity::new(tls::file(certificate)?.into(), tls::file(key)?.into()))
                    }
                };
                let options = SslOpts::default().with_disable_built_in_roots(true).with_root_certs(roots);
                Some(options.with_client_identity(identity))
            }
        };
        let addresses: Vec<_> = sql::addresses(place).await?.iter().map(SocketAddr::ip).collect();
        let options = OptsBuilder::default()
            .ip_or_hostname(&place.host)
            .tcp_port(place.port)
            .resolved_ips(Some(addresses))
            .user(Some(&place.user))
            .pass(Some(place.password.expose()))
            .db_name(database)
            .ssl_opts(encryption)
            .prefer_socket(false)
            .stmt_cache_size(0)
            // The driver would otherwise query the server for these two.
            .max_allowed_packet(Some(16 << 20))
            .wait_timeout(Some(60));
        let mut opening = DropOnThread(Some(Conn::new(options)));
        let opened = opening.get_mut()?.await;
        opening.0 = None;
        let connection = opened.map_err(|error| sql_error(place, &error))?;
        Ok(Self { connection: DropOnThread(Some(connection)), place: place.clone() })
    }

    /// Runs one statement and returns its rows.
    pub(super) async fn ask(&mut self, statement: &str, values: &[&str]) -> Result<Vec<SqlRow>, SqlError> {
        let answer = self.connection.get_mut()?.exec(statement, params(values)).await;
        let rows: Vec<mysql_async::Row> = answer.map_err(|error| sql_error(&self.place, &error))?;
        Ok(rows.into_iter().map(|row| SqlRow(row.unwrap().into_iter().map(cell).collect())).collect())
    }

    /// Runs one statement that returns no rows. Returns the number of changed rows.
    pub(super) async fn change(&mut self, statement: &str, values: &[&str]) -> Result<u64, SqlError> {
        let connection = self.connection.get_mut()?;
        connection
            .exec_drop(statement, params(values))
            .await
            .map_err(|error| sql_error(&self.place, &error))?;
        Ok(connection.affected_rows())
    }

    /// Whether the user may run this statement. The server checks it and does not run it.
    async fn may(&mut self, statement: &str) -> Result<bool, SqlError> {
        let connection = self.connection.get_mut()?;
        let prepared = match connection.prep(statement).await {
            Ok(prepared) => connection.close(prepared).await,
            Err(error) => Err(error),
        };
        match prepared.map_err(|error| sql_error(&self.place, &error)) {
            Err(sql_error) if sql_error.why == SqlErrorKind::Denied => Ok(false),
            // A missing table or database is not a permission error.
            Err(sql_error) if sql_error.why == SqlErrorKind::Other => Err(sql_error),
            _ => Ok(true),
        }
    }

    pub(super) async fn close(mut self) {
        if let Some(connection) = self.connection.0.take() {
            // An error while disconnecting changes nothing.
            let _ = connection.disconnect().await;
        }
    }

    /// The server's properties, and the faults that would cause failures later.
    pub(super) async fn server(&mut self) -> Result<ServerInfo, SqlError> {
        let mut server = self.without().await?;
        let tables: HashSet<_> = self.ask(TABLES, &[]).await?.iter().map(|row| row.text(0)).collect();
        server.kine = tables.contains("kine");
        server.founder = tables.contains("muster_founder");
        server.backup = tables.contains("muster_backup");
        let other = |name: &&String| name.eq_ignore_ascii_case("kine") && *name != "kine";
        server.faults.extend(tables.iter().filter(other).cloned().map(Fault::Case));
        let writes: &[&str] = if server.kine { &WRITES } else { &[] };
        for statement in writes {
            if !self.may(statement).await? {
                server.faults.push(Fault::Rights("write to the table kine".to_owned()));
                break;
            }
        }
        Ok(server)
    }

    /// Like `server`, for a server that lacks this database.
    pub(super) async fn without(&mut self) -> Result<ServerInfo, SqlError> {
        let database = self.place.database.clone();
        let rows = self.ask(SERVER, &[]).await?;
        let row = rows.first().ok_or(NO_ROW)?;
        let least = [row.number(1), row.number(2)].into_iter().flatten().filter(|most| *most > 0).min();
        let mut faults = Vec::from_iter(sql::too_few(least));
        let mut settings = BTreeMap::new();
        for row in self.ask(SETTINGS, &[]).await? {
            settings.insert(row.text(0).to_ascii_lowercase(), row.text(1));
        }
        let is_on =
            |name: &str| settings.get(name).is_some_and(|value| !matches!(value.as_str(), "OFF" | "0"));
        let steps = settings.get("auto_increment_increment").and_then(|steps| steps.parse().ok());
        faults.extend(steps.filter(|steps| *steps > 1).map(Fault::Steps));
        faults.extend(is_on("innodb_snapshot_isolation").then_some(Fault::Isolation));
        if is_on("read_only") {
            faults.push(Fault::Rights("write: the server takes no writes, as a replica does".to_owned()));
        }
        // Names that differ only in case can be confused, unless `lower_case_table_names` (column 3) is set.
        if !row.is(3) {
            let names = self.ask(DATABASES, &[&database]).await?;
            faults.extend(
                names.iter().map(|row| row.text(0)).filter(|name| *name != database).map(Fault::Case),
            );
        }
        let name = database.replace('`', "``");
        if !self.may(&format!("CREATE TABLE `{name}`.muster_rights (id INTEGER)")).await? {
            faults.push(Fault::Rights(format!("create tables in the database {database}")));
        }
        Ok(ServerInfo { release: release(&row.text(0)), faults, ..ServerInfo::default() })
    }
}

/// The server's version, its two connection limits (0 means unlimited), and whether it ignores the case of names.
const SERVER: &str = "
    SELECT VERSION(), @@max_connections, @@max_user_connections, @@lower_case_table_names";

/// Settings that some releases lack, or report as a word.
const SETTINGS: &str = "SHOW GLOBAL VARIABLES
    WHERE variable_name IN ('read_only', 'auto_increment_increment', 'innodb_snapshot_isolation')";

/// Kine's table and Muster's, in any letter case.
const TABLES: &str = "SELECT table_name FROM information_schema.tables
    WHERE table_schema = DATABASE() AND lower(table_name) IN ('kine', 'muster_founder', 'muster_backup')";

/// The databases of this name, in any letter case.
const DATABASES: &str =
    "SELECT schema_name FROM information_schema.schemata WHERE lower(schema_name) = lower(?)";

/// The writes that k3s regularly makes to kine's table.
const WRITES: [&str; 3] = [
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

/// Converts an error of the driver or the server.
fn sql_error(place: &DatabaseAddress, error: &mysql_async::Error) -> SqlError {
    let refusal = match error {
        mysql_async::Error::Server(refusal) => refusal,
        mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer) => {
            return "the server does not encrypt connections".into();
        }
        mysql_async::Error::Driver(DriverError::UnknownAuthPlugin { name }) => {
            return format!("it asks for the password in a way that Muster does not know: {name}").into();
        }
        other => return tls::refused(place, other).unwrap_or_else(|| first_cause(other)).into(),
    };
    // The codes mean, line by line: unknown database; unknown table; duplicate database, table or entry; changed
    // record, lock timeout or deadlock; access denied. 1045, below, is a failed login.
    let why = match refusal.code {
        1049 => SqlErrorKind::NoDatabase,
        1146 => SqlErrorKind::NoTable,
        1007 | 1050 | 1062 => SqlErrorKind::Exists,
        1020 | 1205 | 1213 => SqlErrorKind::Again,
        1044 | 1142 | 1143 | 1227 | 1370 => SqlErrorKind::Denied,
        _ => SqlErrorKind::Other,
    };
    let text =
        if refusal.code == 1045 { sql::refused(place) } else { format!("it says: {}", refusal.message) };
    SqlError { why, text }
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
