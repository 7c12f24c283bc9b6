//! The part of kine that a cluster needs: its table in a real PostgreSQL, MySQL or MariaDB. Every change is a
//! new row. The unique index on name and previous revision decides between concurrent writers.

pub mod endpoint;
mod mysql;
mod namespace;
mod postgres;
mod tls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::etcd::Entry;
use crate::logs;
use endpoint::{Endpoint, Kind};

/// How long one statement may take.
const LIMIT: Duration = Duration::from_secs(10);
/// How many times kine pings an unresponsive PostgreSQL at the start, a second apart.
const PINGS: u32 = 300;
/// Latest rows of `id, name, deleted, lease, value`, by a condition on all rows.
const LATEST: &str = "SELECT id, name, deleted, lease, value FROM kine";
const NAMESPACES: &str = "/registry/namespaces/";

/// One row of the table.
struct Row {
    id: i64,
    name: String,
    deleted: bool,
    lease: i64,
    value: Vec<u8>,
}

enum Database {
    Postgres(Box<postgres::Postgres>),
    Mysql(mysql::Mysql),
}

/// The table.
#[derive(Clone)]
pub struct Kine(Arc<Database>);

impl Kine {
    /// Connects and makes the table where it is missing.
    ///
    /// # Errors
    /// k3s's fatal error messages. The start waits for PostgreSQL, but not for MySQL.
    pub async fn open(endpoint: &Endpoint) -> Result<Self, String> {
        let database = match endpoint.kind {
            Kind::Postgres => {
                let postgres = postgres::Postgres::new(endpoint)?;
                postgres.make_database().await;
                Database::Postgres(Box::new(postgres))
            }
            Kind::Mysql => {
                let mysql = mysql::Mysql::new(endpoint);
                mysql.make_database().await?;
                Database::Mysql(mysql)
            }
        };
        let kine = Self(Arc::new(database));
        for ping in 1.. {
            match kine.rows("SELECT 1, '', 0, 0, NULL", &[]).await {
                Ok(_) => break,
                Err(e) if ping == PINGS => return Err(e),
                Err(e) => logs::error(format!("Failed to ping database connection: {e}")),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        logs::info("Configuring database table schema and indexes, this may take a moment...");
        match &*kine.0 {
            Database::Postgres(postgres) => postgres.set_up().await?,
            Database::Mysql(mysql) => mysql.set_up().await?,
        }
        logs::info("Database tables and indexes are up to date");
        kine.put_if("compact_rev_key", "", 0).await?;
        kine.put_if("/registry/health", r#"{"health":"true"}"#, 0).await?;
        logs::info("Kine available at unix://kine.sock");
        tokio::spawn(expire(kine.clone()));
        Ok(kine)
    }

    async fn rows(&self, sql: &str, names: &[&str]) -> Result<Vec<Row>, String> {
        match &*self.0 {
            Database::Postgres(postgres) => postgres.select(&typed(sql), names).await,
            Database::Mysql(mysql) => mysql.select(sql, names).await,
        }
    }

    async fn latest(&self, key: &str) -> Result<Option<Row>, String> {
        let sql = format!("{LATEST} WHERE id = (SELECT MAX(id) FROM kine WHERE name = ?)");
        Ok(self.rows(&sql, &[key]).await?.pop())
    }

    /// Appends a row, if `before` is still the latest of its name and the change fits it.
    async fn append(
        &self,
        key: &str,
        value: Option<&str>,
        before: i64,
        created: bool,
        lease: u64,
    ) -> Result<Option<i64>, String> {
        let stored = value.map(|value| {
            if key.starts_with(NAMESPACES) { namespace::encode(value) } else { value.as_bytes().to_vec() }
        });
        let (made, deleted) = (u8::from(created), u8::from(value.is_none()));
        let sql = format!(
            "INTO kine(name, created, deleted, create_revision, prev_revision, lease, value, old_value)
             WITH ikv AS (SELECT id, deleted, create_revision, value FROM kine WHERE id = {before})
             SELECT ?, {made}, {deleted}, (SELECT COALESCE(NULLIF(create_revision, 0), id) FROM ikv WHERE deleted = 0),
               {before}, {lease}, ?, (SELECT value FROM ikv WHERE deleted = 0)
             WHERE COALESCE((SELECT MAX(id) FROM kine WHERE name = ?), 0) = {before}
               AND COALESCE((SELECT deleted FROM ikv), 1) = {made}"
        );
        match &*self.0 {
            Database::Postgres(postgres) => postgres.insert(&sql, key, stored.as_deref()).await,
            Database::Mysql(mysql) => mysql.insert(&sql, key, stored.as_deref()).await,
        }
    }

    /// One key.
    ///
    /// # Errors
    /// The database's text.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, String> {
        Ok(self.latest(key).await?.filter(|row| !row.deleted).map(entry))
    }

    /// Every key with a prefix, in order, and the table's revision.
    ///
    /// # Errors
    /// The database's text.
    pub async fn list(&self, prefix: &str) -> Result<(Vec<Entry>, i64), String> {
        let mut end = prefix.to_owned();
        let last = end.pop().map_or('\0', |last| char::from(last as u8 + 1));
        end.push(last);
        let sql = format!(
            "{LATEST} WHERE deleted = 0 AND id IN (SELECT MAX(id) FROM kine WHERE name >= ? AND name < ? GROUP BY name) \
             ORDER BY name"
        );
        let rows = self.rows(&sql, &[prefix, &end]).await?;
        let newest = self.rows("SELECT COALESCE(MAX(id), 0), '', 0, 0, NULL FROM kine", &[]).await?;
        Ok((rows.into_iter().map(entry).collect(), newest.first().map_or(0, |row| row.id)))
    }

    /// Writes if the revision is as expected (0: absent). `None` when it is not.
    ///
    /// # Errors
    /// The database's text.
    pub async fn put_if(&self, key: &str, value: &str, expected: i64) -> Result<Option<i64>, String> {
        if expected != 0 {
            return self.append(key, Some(value), expected, false, 0).await;
        }
        match self.latest(key).await? {
            Some(row) if !row.deleted => Ok(None),
            before => self.append(key, Some(value), before.map_or(0, |row| row.id), true, 0).await,
        }
    }

    /// Deletes if the revision is as expected. `None` when it is not.
    ///
    /// # Errors
    /// The database's text.
    pub async fn delete_if(&self, key: &str, expected: i64) -> Result<Option<i64>, String> {
        self.append(key, None, expected, false, 0).await
    }

    /// Writes with a time to live.
    ///
    /// # Errors
    /// The database's text.
    pub async fn put_for(&self, key: &str, value: &str, seconds: u64) -> Result<(), String> {
        loop {
            let before = self.latest(key).await?;
            let created = before.as_ref().is_none_or(|row| row.deleted);
            let id = before.map_or(0, |row| row.id);
            if self.append(key, Some(value), id, created, seconds).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// Deletes a key unconditionally.
    ///
    /// # Errors
    /// The database's text.
    pub async fn delete(&self, key: &str) -> Result<(), String> {
        while let Some(row) = self.latest(key).await?.filter(|row| !row.deleted) {
            self.delete_if(key, row.id).await?;
        }
        Ok(())
    }

    /// Whether the table can be read now.
    pub async fn healthy(&self) -> bool {
        let asked = self.get("/registry/health");
        tokio::time::timeout(Duration::from_secs(2), asked).await.is_ok_and(|found| found.is_ok())
    }
}

/// A failed connection attempt as Go prints it; `None` for any other error.
fn dialled(error: &(dyn std::error::Error + 'static), host: &str, port: u16) -> Option<String> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<std::io::Error>()
            && error.kind() == std::io::ErrorKind::ConnectionRefused
        {
            return Some(format!("dial tcp {host}:{port}: connect: connection refused"));
        }
        cause = error.source();
    }
    None
}

/// Adds types to bare constants, as PostgreSQL requires.
fn typed(sql: &str) -> String {
    let sql = sql.replace("SELECT 1, '', 0, 0, NULL", "SELECT 1::bigint, ''::text, 0, 0, NULL::bytea");
    sql.replace("0), '', 0, 0, NULL", "0), ''::text, 0, 0, NULL::bytea")
}

fn entry(row: Row) -> Entry {
    let text = namespace::decode(&row.value);
    let value = text.unwrap_or_else(|| String::from_utf8_lossy(&row.value).into_owned());
    Entry { key: row.name, value, revision: row.id }
}

/// Deletes keys whose lease has expired, counted from when this server first saw them.
async fn expire(kine: Kine) {
    let mut seen: BTreeMap<i64, Instant> = BTreeMap::new();
    let sql = format!(
        "{LATEST} WHERE deleted = 0 AND lease > 0 AND id IN (SELECT MAX(id) FROM kine WHERE lease > 0 GROUP BY name)"
    );
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let Ok(rows) = kine.rows(&sql, &[]).await else { continue };
        seen.retain(|id, _| rows.iter().any(|row| row.id == *id));
        for row in rows {
            let since = seen.entry(row.id).or_insert_with(Instant::now);
            if since.elapsed().as_secs() >= row.lease.unsigned_abs() {
                // Another server may have deleted or renewed it first.
                let _ = kine.delete_if(&row.name, row.id).await;
            }
        }
    }
}
