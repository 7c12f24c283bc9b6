//! kine's statements on MySQL and MariaDB.

use mysql_async::prelude::Queryable;
use mysql_async::{ClientIdentity, Conn, Opts, OptsBuilder, Params, Pool, SslOpts, Value};

use super::endpoint::Endpoint;
use super::{LIMIT, Row, dialled};
use crate::logs;

const SCHEMA: [&str; 6] = [
    "CREATE TABLE IF NOT EXISTS kine (id BIGINT UNSIGNED AUTO_INCREMENT, name VARCHAR(630) CHARACTER SET ascii,
     created INTEGER, deleted INTEGER, create_revision BIGINT UNSIGNED, prev_revision BIGINT UNSIGNED, lease INTEGER,
     value MEDIUMBLOB, old_value MEDIUMBLOB, PRIMARY KEY (id))",
    "CREATE INDEX kine_name_index ON kine (name)",
    "CREATE INDEX kine_name_id_index ON kine (name,id)",
    "CREATE INDEX kine_id_deleted_index ON kine (id,deleted)",
    "CREATE INDEX kine_prev_revision_index ON kine (prev_revision)",
    "CREATE UNIQUE INDEX kine_name_prev_revision_uindex ON kine (name, prev_revision)",
];
/// `Duplicate key name`: the index is there.
const INDEX_EXISTS: u16 = 1061;

/// A pool of connections.
pub struct Mysql {
    options: Opts,
    pool: Pool,
}

/// `id, name, deleted, lease, value`.
type Columns = (i64, String, i64, i64, Option<Vec<u8>>);

impl Mysql {
    /// Builds the pool without connecting.
    pub fn new(endpoint: &Endpoint) -> Self {
        let mut builder = OptsBuilder::default()
            .ip_or_hostname(endpoint.host.clone())
            .tcp_port(endpoint.port)
            .user(Some(endpoint.user.clone()))
            .pass(Some(endpoint.password.clone()))
            .db_name(Some(endpoint.database.clone()))
            .prefer_socket(false);
        if endpoint.verified {
            let mut tls = SslOpts::default();
            if let Some(ca) = &endpoint.files.ca {
                tls = tls.with_root_certs(vec![ca.clone().into()]).with_disable_built_in_roots(true);
            }
            if let Some((certificate, key)) = &endpoint.files.client {
                let identity = ClientIdentity::new(certificate.clone().into(), key.clone().into());
                tls = tls.with_client_identity(Some(identity));
            }
            builder = builder.ssl_opts(tls);
        }
        let options = Opts::from(builder);
        Self { pool: Pool::new(options.clone()), options }
    }

    async fn connection(&self) -> Result<Conn, String> {
        self.pool.get_conn().await.map_err(|e| self.said(&e))
    }

    /// Makes the database if it is missing. Unlike with PostgreSQL, a server that does not answer ends the
    /// start.
    pub async fn make_database(&self) -> Result<(), String> {
        let name = self.options.db_name().unwrap_or_default().to_owned();
        let unnamed = OptsBuilder::from_opts(self.options.clone()).db_name(None::<String>);
        let connected = tokio::time::timeout(LIMIT, Conn::new(unnamed)).await;
        let mut connection = connected.map_err(|_| "i/o timeout")?.map_err(|e| self.said(&e))?;
        let ask = "SELECT 1 FROM information_schema.SCHEMATA WHERE schema_name = ?";
        let found: Result<Option<u8>, _> = connection.exec_first(ask, (&name,)).await;
        if !found.is_ok_and(|found| found.is_some()) {
            logs::debug(format!("creating database {name}"));
            let make = format!("CREATE DATABASE IF NOT EXISTS `{name}`");
            connection.query_drop(make).await.map_err(|e| self.said(&e))?;
        }
        Ok(())
    }

    /// Makes the table and its indexes.
    pub async fn set_up(&self) -> Result<(), String> {
        let mut connection = self.connection().await?;
        let ask =
            "SELECT 1 FROM information_schema.TABLES WHERE table_schema = DATABASE() AND table_name = 'kine'";
        let found: Option<u8> = connection.query_first(ask).await.map_err(|e| self.said(&e))?;
        if found.is_some() {
            return Ok(());
        }
        for statement in SCHEMA {
            match connection.query_drop(statement).await {
                Err(mysql_async::Error::Server(e)) if e.code == INDEX_EXISTS => {}
                done => done.map_err(|e| self.said(&e))?,
            }
        }
        Ok(())
    }

    /// Rows of `id, name, deleted, lease, value`.
    pub async fn select(&self, sql: &str, names: &[&str]) -> Result<Vec<Row>, String> {
        let asked = async {
            let mut connection = self.connection().await?;
            let values = if names.is_empty() {
                Params::Empty
            } else {
                Params::Positional(names.iter().map(|name| Value::from(*name)).collect())
            };
            let rows: Vec<Columns> = connection.exec(sql, values).await.map_err(|e| self.said(&e))?;
            Ok(rows
                .into_iter()
                .map(|(id, name, deleted, lease, value)| Row {
                    id,
                    name,
                    deleted: deleted != 0,
                    lease,
                    value: value.unwrap_or_default(),
                })
                .collect())
        };
        tokio::time::timeout(LIMIT, asked)
            .await
            .unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
    }

    /// Runs kine's insert. Returns the id of the new row, if there is one.
    pub async fn insert(&self, sql: &str, name: &str, value: Option<&[u8]>) -> Result<Option<i64>, String> {
        let asked = async {
            let mut connection = self.connection().await?;
            let done = connection.exec_drop(format!("INSERT IGNORE {sql}"), (name, value, name)).await;
            done.map_err(|e| self.said(&e))?;
            let id = connection.last_insert_id().and_then(|id| i64::try_from(id).ok());
            Ok(id.filter(|_| connection.affected_rows() > 0))
        };
        tokio::time::timeout(LIMIT, asked)
            .await
            .unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
    }

    /// An error as Go's driver prints it.
    fn said(&self, error: &mysql_async::Error) -> String {
        match error {
            mysql_async::Error::Server(e) => format!("Error {} ({}): {}", e.code, e.state, e.message),
            other => dialled(other, self.options.ip_or_hostname(), self.options.tcp_port())
                .unwrap_or_else(|| other.to_string()),
        }
    }
}
