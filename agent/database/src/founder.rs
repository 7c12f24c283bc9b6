//! Picks the one machine that may create the cluster in an external database. Each candidate tries to insert its
//! name into a table that can hold only one row, so exactly one succeeds.

use muster_core::database::{DatabaseKind, Founder};
use muster_core::types::Known;

use super::DatabaseAddress;
use super::inspect::read_founder;
use super::session::{Session, with_deadline};
use super::sql::{SqlError, SqlErrorKind};

/// How many times to try when another client keeps undoing the work, by deleting the row or dropping the database.
const MAX_ATTEMPTS: u32 = 20;

/// Claims the right to create the cluster, and returns its holder: this machine or a faster one. Creates a
/// missing database first, if the database user has that privilege.
pub async fn claim_founder_row(address: &DatabaseAddress, me: &Founder) -> Known<Founder> {
    with_deadline(address, async {
        let mut session = open_or_create_database(address).await?;
        let holder = try_claim(&mut session, address.kind, me).await;
        session.close().await;
        holder
    })
    .await
}

/// Releases the right to create the cluster. Returns whether `holder` had it.
pub async fn release_founder_row(address: &DatabaseAddress, holder: &Founder) -> Known<bool> {
    with_deadline(address, async {
        let mut session = match Session::open(address).await {
            Err(sql_error) if sql_error.kind == SqlErrorKind::NoDatabase => return Ok(false),
            other => other?,
        };
        let deleted = session.execute("DELETE FROM muster_founder WHERE node = ?", &[&holder.node]).await;
        session.close().await;
        match deleted {
            Err(sql_error) if sql_error.kind == SqlErrorKind::NoTable => Ok(false),
            deleted => deleted.map(|rows| rows > 0),
        }
    })
    .await
}

async fn try_claim(session: &mut Session, kind: DatabaseKind, me: &Founder) -> Result<Founder, SqlError> {
    let create_table = "CREATE TABLE IF NOT EXISTS muster_founder
        (one INTEGER PRIMARY KEY CHECK (one = 1), node TEXT NOT NULL, name TEXT NOT NULL)";
    let (create_table, insert) = match kind {
        DatabaseKind::Postgres => (
            create_table.to_owned(),
            "INSERT INTO muster_founder (one, node, name) VALUES (1, ?, ?) ON CONFLICT DO NOTHING",
        ),
        DatabaseKind::Mysql => (
            format!("{create_table} ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin"),
            "INSERT IGNORE INTO muster_founder (one, node, name) VALUES (1, ?, ?)",
        ),
    };
    for _ in 0..MAX_ATTEMPTS {
        match session.execute(insert, &[&me.node, &me.name]).await {
            Ok(_) => match read_founder(session).await? {
                Some(founder) => return Ok(founder),
                // Another machine held the right and has just released it.
                None => continue,
            },
            Err(sql_error) if sql_error.kind == SqlErrorKind::NoTable => {
                session.create(&create_table).await?
            }
            Err(sql_error) => return Err(sql_error),
        }
    }
    Err("other machines keep taking the right to create the cluster".into())
}

/// Connects, and creates a missing database as k3s would.
async fn open_or_create_database(address: &DatabaseAddress) -> Result<Session, SqlError> {
    for _ in 0..MAX_ATTEMPTS {
        match Session::open(address).await {
            Err(sql_error) if sql_error.kind == SqlErrorKind::NoDatabase => {}
            other => return other,
        }
        let quoted_name = match address.kind {
            DatabaseKind::Postgres => format!("\"{}\"", address.database.replace('"', "\"\"")),
            DatabaseKind::Mysql => format!("`{}`", address.database.replace('`', "``")),
        };
        let mut session = Session::open_server(address).await?;
        let created = session.create(&format!("CREATE DATABASE {quoted_name}")).await;
        session.close().await;
        created?;
    }
    Err("it disappears each time it is made".into())
}
