//! Raises the revision of kine, k3s's SQL backend, after a restore. Here a revision is etcd's counter of changes,
//! which is the highest id in kine's table. After a restore it is lower than the revision that API clients have
//! seen, so they would miss every change until it catches up.

use muster_core::database::DatabaseKind;
use muster_core::types::Known;

use super::DatabaseAddress;
use super::session::{Session, with_deadline};
use super::sql::{SqlError, SqlErrorKind};

/// How far the revision is raised above the highest one seen: more than a cluster writes between two inspections.
const RAISE_MARGIN: i64 = 1_000_000;

/// Whether the database was restored since this machine saw revision `last_seen`: the current revision is lower,
/// or another server has raised it since. A much higher revision alone proves nothing, because this machine may
/// have been off for months.
pub fn is_restored(last_seen: i64, current: i64, last_raised_to: i64) -> bool {
    current < last_seen || last_seen < last_raised_to
}

/// Raises the revision if it is below `last_seen`, and returns the new revision. This machine's k3s must be stopped.
pub async fn raise_revision(address: &DatabaseAddress, last_seen: i64) -> Known<i64> {
    with_deadline(address, async {
        let mut session = Session::open(address).await?;
        let raised = match raise_in_session(&mut session, address.kind, last_seen).await {
            // Without the privilege, only warn, because k3s must still start.
            Err(sql_error) if sql_error.kind == SqlErrorKind::Denied => {
                tracing::warn!(
                    cause = sql_error.text,
                    "the counter of changes in the restored database cannot be raised: restart k3s on every agent"
                );
                Ok(())
            }
            other => other,
        };
        let revision = read_revision(&mut session).await;
        session.close().await;
        raised?;
        revision
    })
    .await
}

pub(super) async fn read_revision(session: &mut Session) -> Result<i64, SqlError> {
    Ok(session.query_number("SELECT max(id) FROM kine").await?.unwrap_or_default())
}

/// The revision of the last raise, or 0. Each raise leaves a row named `gap-<revision>`. The query uses a range
/// (`.` is the character after `-`), so that the index of names serves it.
pub(super) async fn read_last_raise(session: &mut Session) -> Result<i64, SqlError> {
    let query = "SELECT max(id) FROM kine WHERE name >= 'gap-' AND name < 'gap.' AND deleted = 0";
    Ok(session.query_number(query).await?.unwrap_or_default())
}

async fn raise_in_session(session: &mut Session, kind: DatabaseKind, last_seen: i64) -> Result<(), SqlError> {
    if read_revision(session).await? >= last_seen {
        return Ok(());
    }
    let target = last_seen.saturating_add(RAISE_MARGIN);
    if kind == DatabaseKind::Postgres {
        // The next row takes its id from this sequence; MySQL follows the highest row by itself. The lock
        // makes two k3s servers take turns, or the slower one could set the sequence back. Its key is arbitrary.
        let advance_sequence = format!(
            "WITH locked AS (SELECT pg_advisory_xact_lock(7846), pg_get_serial_sequence('kine', 'id')::regclass AS ids)
             SELECT setval(ids, {target}) FROM locked WHERE coalesce(pg_sequence_last_value(ids), 0) < {target}"
        );
        session.query(&advance_sequence, &[]).await?;
    }

    // Insert a gap row, which kine hides from clients. Unlike kine's own gap rows it is not marked as deleted, so
    // it survives compaction and tells servers that are off now about the restore.
    let insert_gap_row = format!(
        "INSERT INTO kine (id, name, created, deleted, create_revision, prev_revision, lease)
         SELECT {target}, 'gap-{target}', 0, 0, 0, 0, 0 FROM (SELECT max(id) AS top FROM kine) AS rows_there WHERE top < {last_seen}"
    );
    // `create` accepts that another server has just inserted the same row.
    session.create(&insert_gap_row).await?;

    // Mark every revision but the newest as compacted, so that older watches restart. k3s starts from the newest.
    let mark_compacted = "UPDATE kine SET prev_revision = (SELECT one_before FROM (SELECT max(id) - 1 AS one_before FROM kine) AS newest)
                     WHERE name = 'compact_rev_key'";
    session.execute(mark_compacted, &[]).await.map(drop)
}
