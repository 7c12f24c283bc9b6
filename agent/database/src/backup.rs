//! A row that records the database's last backup. The operator's backup job writes it, and Muster warns when
//! it is old.

use muster_core::database::DatabaseKind;
use muster_core::types::Known;

use super::DatabaseAddress;
use super::session::{Session, within};
use super::sql::SqlError;

/// Records that the database was backed up at this time, in seconds since 1970.
pub async fn note_backup(place: &DatabaseAddress, at_unix: i64) -> Known<()> {
    within(place, async {
        let mut session = Session::open(place).await?;
        let noted = note(&mut session, place.kind, at_unix).await;
        session.close().await;
        noted
    })
    .await
}

async fn note(session: &mut Session, kind: DatabaseKind, at_unix: i64) -> Result<(), SqlError> {
    let table = "CREATE TABLE IF NOT EXISTS muster_backup
        (one INTEGER PRIMARY KEY CHECK (one = 1), at_unix BIGINT NOT NULL)";
    session.create(table).await?;
    let or = match kind {
        DatabaseKind::Postgres => "ON CONFLICT (one) DO UPDATE SET",
        DatabaseKind::Mysql => "ON DUPLICATE KEY UPDATE",
    };
    let row =
        format!("INSERT INTO muster_backup (one, at_unix) VALUES (1, {at_unix}) {or} at_unix = {at_unix}");
    session.change(&row, &[]).await.map(drop)
}

/// The time of the last recorded backup. It is only informational, so an unreadable table is not an error.
pub(super) async fn noted(session: &mut Session) -> Option<i64> {
    session.number("SELECT at_unix FROM muster_backup").await.ok()?
}
