//! A row that records the database's last backup. The operator's backup job writes it, and Muster warns when
//! it is old.

use muster_core::database::DatabaseKind;
use muster_core::types::Known;

use super::DatabaseAddress;
use super::session::{Session, with_deadline};
use super::sql::SqlError;

/// Records that the database was backed up at this time, in seconds since 1970.
pub async fn record_backup_time(address: &DatabaseAddress, at_unix: i64) -> Known<()> {
    with_deadline(address, async {
        let mut session = Session::open(address).await?;
        let result = write_backup_time(&mut session, address.kind, at_unix).await;
        session.close().await;
        result
    })
    .await
}

async fn write_backup_time(session: &mut Session, kind: DatabaseKind, at_unix: i64) -> Result<(), SqlError> {
    // The column `one` limits the table to a single row.
    let create_table = "CREATE TABLE IF NOT EXISTS muster_backup
        (one INTEGER PRIMARY KEY CHECK (one = 1), at_unix BIGINT NOT NULL)";
    session.create(create_table).await?;
    let on_conflict = match kind {
        DatabaseKind::Postgres => "ON CONFLICT (one) DO UPDATE SET",
        DatabaseKind::Mysql => "ON DUPLICATE KEY UPDATE",
    };
    let upsert = format!(
        "INSERT INTO muster_backup (one, at_unix) VALUES (1, {at_unix}) {on_conflict} at_unix = {at_unix}"
    );
    session.execute(&upsert, &[]).await.map(drop)
}

/// The time of the last recorded backup. It is only informational, so an unreadable table is not an error.
pub(super) async fn read_backup_time(session: &mut Session) -> Option<i64> {
    session.query_number("SELECT at_unix FROM muster_backup").await.ok()?
}
