//! kine's statements on PostgreSQL.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::endpoint::Endpoint;
use super::{LIMIT, Row, dialled, tls};
use crate::logs;

const SCHEMA: [&str; 7] = [
    r#"CREATE TABLE IF NOT EXISTS kine (id BIGSERIAL PRIMARY KEY, name text COLLATE "C", created INTEGER, deleted INTEGER,
       create_revision BIGINT, prev_revision BIGINT, lease INTEGER, value bytea, old_value bytea)"#,
    "CREATE INDEX IF NOT EXISTS kine_name_index ON kine (name)",
    "CREATE INDEX IF NOT EXISTS kine_name_id_index ON kine (name,id)",
    "CREATE INDEX IF NOT EXISTS kine_id_deleted_index ON kine (id,deleted)",
    "CREATE INDEX IF NOT EXISTS kine_prev_revision_index ON kine (prev_revision)",
    "CREATE UNIQUE INDEX IF NOT EXISTS kine_name_prev_revision_uindex ON kine (name, prev_revision)",
    "CREATE INDEX IF NOT EXISTS kine_list_query_index on kine(name, id DESC, deleted)",
];

/// One connection, which is reopened when it breaks.
pub struct Postgres {
    config: Config,
    at: (String, u16),
    tls: Option<MakeRustlsConnect>,
    client: Mutex<Option<Arc<Client>>>,
}

impl Postgres {
    /// Reads the files without connecting.
    pub fn new(endpoint: &Endpoint) -> Result<Self, String> {
        let mut config = Config::new();
        config.host(&endpoint.host).port(endpoint.port).dbname(&endpoint.database);
        config.user(&endpoint.user).password(&endpoint.password).connect_timeout(Duration::from_secs(5));
        let tls = if endpoint.verified {
            config.ssl_mode(tokio_postgres::config::SslMode::Require);
            Some(MakeRustlsConnect::new(tls::client(&endpoint.files)?))
        } else {
            config.ssl_mode(tokio_postgres::config::SslMode::Disable);
            None
        };
        let at = (endpoint.host.clone(), endpoint.port);
        Ok(Self { config, at, tls, client: Mutex::default() })
    }

    async fn connect(&self, config: &Config) -> Result<Client, String> {
        let connected = match &self.tls {
            Some(tls) => config.connect(tls.clone()).await.map(|(client, connection)| {
                tokio::spawn(connection);
                client
            }),
            None => config.connect(NoTls).await.map(|(client, connection)| {
                tokio::spawn(connection);
                client
            }),
        };
        connected.map_err(|e| {
            let (user, database) =
                (config.get_user().unwrap_or_default(), config.get_dbname().unwrap_or_default());
            let (host, port) = &self.at;
            let cause = match (e.as_db_error(), dialled(&e, host, *port)) {
                (Some(db), _) if *db.code() == SqlState::INVALID_PASSWORD => {
                    format!("failed SASL auth: {}", said(&e))
                }
                (Some(_), _) => format!("server error: {}", said(&e)),
                (None, Some(refused)) => format!("dial error: {refused}"),
                (None, None) => said(&e),
            };
            format!("failed to connect to `user={user} database={database}`: {host}:{port} ({host}): {cause}")
        })
    }

    async fn client(&self) -> Result<Arc<Client>, String> {
        let mut held = self.client.lock().await;
        if let Some(client) = held.as_ref().filter(|client| !client.is_closed()) {
            return Ok(Arc::clone(client));
        }
        let client = Arc::new(self.connect(&self.config).await?);
        *held = Some(Arc::clone(&client));
        Ok(client)
    }

    /// Creates the database if it is missing and the user is allowed to. A failure is only a warning, as in
    /// kine.
    pub async fn make_database(&self) {
        let mut config = self.config.clone();
        let name = config.get_dbname().unwrap_or_default().to_owned();
        let client = match self.connect(config.dbname("postgres")).await {
            Ok(client) => client,
            Err(e) => {
                return logs::warn(format!(
                    "failed to ensure existence of database postgres: unable to connect to default postgres database: {e}"
                ));
            }
        };
        let ask = "SELECT 1 FROM pg_database WHERE datname = $1";
        if client.query_typed(ask, &[(&name, Type::TEXT)]).await.is_ok_and(|rows| rows.is_empty())
            && let Err(e) = client.batch_execute(&format!("CREATE DATABASE \"{name}\"")).await
        {
            logs::warn(format!("failed to create database {name}: {}", said(&e)));
        }
    }

    /// Makes the table and its indexes.
    pub async fn set_up(&self) -> Result<(), String> {
        let client = self.client().await?;
        for statement in SCHEMA {
            client.batch_execute(statement).await.map_err(|e| said(&e))?;
        }
        Ok(())
    }

    async fn ask(
        &self,
        sql: &str,
        values: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<Vec<tokio_postgres::Row>, String> {
        let mut numbered = String::new();
        for (at, part) in sql.split('?').enumerate() {
            let mark = if at > 0 { format!("${at}") } else { String::new() };
            numbered.push_str(&format!("{mark}{part}"));
        }
        let asked = async {
            let client = self.client().await?;
            client.query_typed(&numbered, values).await.map_err(|e| said(&e))
        };
        match tokio::time::timeout(LIMIT, asked).await {
            Ok(rows) => rows,
            Err(_) => {
                // A database that hangs will not answer on this connection again.
                *self.client.lock().await = None;
                Err("context deadline exceeded".to_owned())
            }
        }
    }

    /// Rows of `id, name, deleted, lease, value`.
    pub async fn select(&self, sql: &str, names: &[&str]) -> Result<Vec<Row>, String> {
        let values: Vec<(&(dyn ToSql + Sync), Type)> =
            names.iter().map(|name| (name as &(dyn ToSql + Sync), Type::TEXT)).collect();
        let rows = self.ask(sql, &values).await?;
        let row = |row: &tokio_postgres::Row| {
            let deleted: i32 = row.try_get(2)?;
            let lease: i32 = row.try_get(3)?;
            Ok(Row {
                id: row.try_get(0)?,
                name: row.try_get(1)?,
                deleted: deleted != 0,
                lease: i64::from(lease),
                value: row.try_get::<_, Option<Vec<u8>>>(4)?.unwrap_or_default(),
            })
        };
        rows.iter().map(row).collect::<Result<_, _>>().map_err(|e| said(&e))
    }

    /// Runs kine's insert. Returns the id of the new row, if there is one.
    pub async fn insert(&self, sql: &str, name: &str, value: Option<&[u8]>) -> Result<Option<i64>, String> {
        let sql = format!("INSERT {sql} ON CONFLICT DO NOTHING RETURNING id");
        let values: [(&(dyn ToSql + Sync), Type); 3] =
            [(&name, Type::TEXT), (&value, Type::BYTEA), (&name, Type::TEXT)];
        let rows = self.ask(&sql, &values).await?;
        rows.first().map(|row| row.try_get(0)).transpose().map_err(|e| said(&e))
    }
}

/// An error as Go's driver prints it.
fn said(error: &tokio_postgres::Error) -> String {
    if let Some(db) = error.as_db_error() {
        return format!("{}: {} (SQLSTATE {})", db.severity(), db.message(), db.code().code());
    }
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(next) = cause {
        let more = next.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = next.source();
    }
    text
}
