//! Picks the one machine that may create the cluster in an external database. Each candidate tries to insert its
//! name into a table that can hold only one row, so exactly one succeeds.

use muster_core::database::{DatabaseKind, Founder};
use muster_core::types::Known;

use super::DatabaseAddress;
use super::inspect::founder;
use super::session::{Session, within};
use super::sql::{SqlError, SqlErrorKind};

/// How often a statement is retried after another client was faster.
const MAX_ATTEMPTS: u32 = 20;

/// Claims the right to create the cluster, and returns its holder: this machine or a faster one. Creates a
/// missing database first, if the user may.
pub async fn hold(place: &DatabaseAddress, me: &Founder) -> Known<Founder> {
    within(place, async {
        let mut session = open_or_make(place).await?;
        let held = claim(&mut session, place.kind, me).await;
        session.close().await;
        held
    })
    .await
}

/// Releases the right to create the cluster. Returns whether this machine had it.
pub async fn free(place: &DatabaseAddress, who: &Founder) -> Known<bool> {
    within(place, async {
        let mut session = match Session::open(place).await {
            Err(sql_error) if sql_error.why == SqlErrorKind::NoDatabase => return Ok(false),
            other => other?,
        };
        let freed = session.change("DELETE FROM muster_founder WHERE node = ?", &[&who.node]).await;
        session.close().await;
        match freed {
            Err(sql_error) if sql_error.why == SqlErrorKind::NoTable => Ok(false),
            freed => freed.map(|rows| rows > 0),
        }
    })
    .await
}

async fn claim(session: &mut Session, kind: DatabaseKind, me: &Founder) -> Result<Founder, SqlError> {
    let table = "CREATE TABLE IF NOT EXISTS muster_founder
        (one INTEGER PRIMARY KEY CHECK (one = 1), node TEXT NOT NULL, name TEXT NOT NULL)";
    let (table, insert) = match kind {
        DatabaseKind::Postgres => (
            table.to_owned(),
            "INSERT INTO muster_founder (one, node, name) VALUES (1, ?, ?) ON CONFLICT DO NOTHING",
        ),
        DatabaseKind::Mysql => (
            format!("{table} ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin"),
            "INSERT IGNORE INTO muster_founder (one, node, name) VALUES (1, ?, ?)",
        ),
    };
    for _ in 0..MAX_ATTEMPTS {
        match session.change(insert, &[&me.node, &me.name]).await {
            Ok(_) => match founder(session).await? {
                Some(founder) => return Ok(founder),
                // Another machine held the right and has just released it.
                None => continue,
            },
            Err(sql_error) if sql_error.why == SqlErrorKind::NoTable => session.create(&table).await?,
            Err(sql_error) => return Err(sql_error),
        }
    }
    Err("other machines keep taking the right to create the cluster".into())
}

/// Connects, and creates a missing database as k3s would.
async fn open_or_make(place: &DatabaseAddress) -> Result<Session, SqlError> {
    for _ in 0..MAX_ATTEMPTS {
        match Session::open(place).await {
            Err(sql_error) if sql_error.why == SqlErrorKind::NoDatabase => {}
            other => return other,
        }
        let name = match place.kind {
            DatabaseKind::Postgres => format!("\"{}\"", place.database.replace('"', "\"\"")),
            DatabaseKind::Mysql => format!("`{}`", place.database.replace('`', "``")),
        };
        let mut session = Session::open_server(place).await?;
        let made = session.create(&format!("CREATE DATABASE {name}")).await;
        session.close().await;
        made?;
    }
    Err("it disappears each time it is made".into())
}
