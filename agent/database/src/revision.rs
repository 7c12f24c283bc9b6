//! Raises kine's revision after a restore. The revision is the highest id in kine's table. After a restore it
//! is lower than the one that API clients have seen, so they would miss every change until it catches up.
//! Muster raises it above every revision that was seen, as it does in a snapshot of etcd.

use muster_core::database::DatabaseKind;
use muster_core::types::Known;

use super::DatabaseAddress;
use super::session::{Session, within};
use super::sql::{SqlError, SqlErrorKind};

/// How far the revision is raised above the highest one seen: more than a cluster writes between two
/// inspections.
const RAISE: i64 = 1_000_000;

/// Whether the database was restored since this machine saw revision `known`: the current revision is lower, or
/// another server has since raised it to `raised`. A much higher revision proves nothing, because this machine may
/// have been off for months.
pub fn is_restored(known: i64, now: i64, raised: i64) -> bool {
    now < known || known < raised
}

/// Raises the revision if it is below the one that was seen, and returns the new one. k3s must not run here.
pub async fn raise(place: &DatabaseAddress, known: i64) -> Known<i64> {
    within(place, async {
        let mut session = Session::open(place).await?;
        let raised = match lift(&mut session, place.kind, known).await {
            // Without the privilege, only warn, because k3s must still start.
            Err(sql_error) if sql_error.why == SqlErrorKind::Denied => {
                tracing::warn!(
                    cause = sql_error.text,
                    "the counter of changes in the restored database cannot be raised: restart k3s on every agent"
                );
                Ok(())
            }
            other => other,
        };
        let now = highest(&mut session).await;
        session.close().await;
        raised.and(now)
    })
    .await
}

/// The revision; 0 in an empty table.
pub(super) async fn highest(session: &mut Session) -> Result<i64, SqlError> {
    Ok(session.number("SELECT max(id) FROM kine").await?.unwrap_or_default())
}

/// The revision of the last raise, or 0 if there was none. The table's index of names covers the range.
pub(super) async fn last_raised(session: &mut Session) -> Result<i64, SqlError> {
    let marks = "SELECT max(id) FROM kine WHERE name >= 'gap-' AND name < 'gap.' AND deleted = 0";
    Ok(session.number(marks).await?.unwrap_or_default())
}

async fn lift(session: &mut Session, kind: DatabaseKind, known: i64) -> Result<(), SqlError> {
    if highest(session).await? >= known {
        return Ok(());
    }
    let to = known.saturating_add(RAISE);
    if kind == DatabaseKind::Postgres {
        // The next row takes its id from this sequence; MySQL follows the highest row by itself. The lock
        // serialises two servers, because the later one could set the sequence back.
        let sequence = format!(
            "WITH locked AS (SELECT pg_advisory_xact_lock(7846), pg_get_serial_sequence('kine', 'id')::regclass AS ids)
             SELECT setval(ids, {to}) FROM locked WHERE coalesce(pg_sequence_last_value(ids), 0) < {to}"
        );
        session.ask(&sequence, &[]).await?;
    }
    // Insert a gap row, which kine hides from clients. Unlike kine's own gap rows it is not marked as deleted, so
    // it survives compaction and tells servers that are off now about the restore.
    let row = format!(
        "INSERT INTO kine (id, name, created, deleted, create_revision, prev_revision, lease)
         SELECT {to}, 'gap-{to}', 0, 0, 0, 0, 0 FROM (SELECT max(id) AS top FROM kine) AS rows_there WHERE top < {known}"
    );
    session.create(&row).await?;
    // Mark everything before the last row as compacted, so that older watches restart. k3s starts at the last row.
    let compacted = "UPDATE kine SET prev_revision = (SELECT one_before FROM (SELECT max(id) - 1 AS one_before FROM kine) AS newest)
                     WHERE name = 'compact_rev_key'";
    session.change(compacted, &[]).await.map(drop)
}
