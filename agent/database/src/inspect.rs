//! Reads what an external database holds: whether k3s has saved a cluster in it, and with which token. k3s writes
//! through kine, which keeps every change as a row of the table `kine`, named like an etcd key.

use muster_core::database::{DatabaseSeen, Fault, Founder, Keys};
use muster_core::types::Known;

use super::backup::read_backup_time;
use super::revision::{read_last_raise, read_revision};
use super::session::{Session, with_deadline};
use super::sql::{SqlError, SqlErrorKind};
use super::{DatabaseAddress, keys, namespace};

/// The newest version of each bootstrap row, in which k3s saves a cluster's CAs and private keys. A range is used
/// rather than `LIKE`, so that the index serves the query under every collation.
const BOOTSTRAP_QUERY: &str = "
    SELECT kine.name, kine.deleted, coalesce(octet_length(kine.value), 0)
    FROM kine JOIN (
        SELECT max(id) AS id FROM kine
        WHERE name >= '/bootstrap/' AND name <= '/bootstrap/ffffffffffffffff' GROUP BY name
    ) AS newest ON kine.id = newest.id";

/// The newest version of the namespace `kube-system`, whose UID identifies the cluster.
const NAMESPACE_QUERY: &str = "
    SELECT deleted, value FROM kine
    WHERE name = '/registry/namespaces/kube-system' ORDER BY id DESC LIMIT 1";

/// The first bytes of one Secret, which show whether Secrets are encrypted. `0` is the character after `/`.
const SECRET_QUERY: &str = "
    SELECT substr(value, 1, 8) FROM kine
    WHERE name >= '/registry/secrets/' AND name < '/registry/secrets0' ORDER BY name DESC, id DESC LIMIT 1";
/// Kubernetes puts this before a value that it has encrypted.
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";

/// Changes nothing. `token` is k3s's server token, with or without the CA hash and the user in front.
pub async fn inspect(address: &DatabaseAddress, token: &str) -> Known<DatabaseSeen> {
    with_deadline(address, async {
        match Session::open(address).await {
            Err(sql_error) if sql_error.kind == SqlErrorKind::NoDatabase => {
                inspect_missing_database(address).await
            }
            Err(sql_error) => Err(sql_error),
            Ok(mut session) => {
                let seen = inspect_existing_database(&mut session, token).await;
                session.close().await;
                seen
            }
        }
    })
    .await
}

fn empty_database(release: String, faults: Vec<Fault>) -> DatabaseSeen {
    DatabaseSeen {
        keys: Keys::None,
        cluster: None,
        founder: None,
        backed_up_unix: None,
        faults,
        release,
        revision: 0,
        raised_revision: 0,
        encrypts_secrets: None,
        was_restored: false,
    }
}

async fn inspect_missing_database(address: &DatabaseAddress) -> Result<DatabaseSeen, SqlError> {
    let mut session = match Session::open_server(address).await {
        Ok(session) => session,
        // The user may not connect outside the missing database, and so cannot create it.
        Err(sql_error) if sql_error.kind == SqlErrorKind::Denied => {
            let fault =
                Fault::Missing(format!("create the database {}: {}", address.database, sql_error.text));
            let unknown_release = String::new();
            return Ok(empty_database(unknown_release, vec![fault]));
        }
        Err(sql_error) => return Err(sql_error),
    };
    let server = session.inspect_server_without_database().await;
    session.close().await;
    let server = server?;

    // Here a lacking privilege means that the missing database cannot be created.
    let faults = server.faults.into_iter().map(|fault| match fault {
        Fault::Rights(what) => Fault::Missing(what),
        fault => fault,
    });
    Ok(empty_database(server.release, faults.collect()))
}

async fn inspect_existing_database(session: &mut Session, token: &str) -> Result<DatabaseSeen, SqlError> {
    let server = session.inspect_server().await?;
    let mut seen = empty_database(server.release, server.faults);
    let mut bootstrap_rows = Vec::new();
    if server.has_kine_table {
        bootstrap_rows = read_bootstrap_rows(session).await?;
        seen.revision = read_revision(session).await?;
        seen.raised_revision = read_last_raise(session).await?;
        seen.encrypts_secrets = are_secrets_encrypted(session).await?;
        seen.cluster = read_cluster_uid(session).await?;
    }
    if server.has_founder_table {
        seen.founder = read_founder(session).await?;
    }
    if server.has_backup_table {
        seen.backed_up_unix = read_backup_time(session).await;
    }
    seen.keys = keys::classify(token, &bootstrap_rows).ok_or("k3s refuses the form of the cluster token")?;
    Ok(seen)
}

async fn read_bootstrap_rows(session: &mut Session) -> Result<Vec<keys::BootstrapRow>, SqlError> {
    let rows = session.query(BOOTSTRAP_QUERY, &[]).await?;
    let bootstrap_rows = rows.iter().map(|row| keys::BootstrapRow {
        name: row.text(0),
        deleted: row.is_true(1),
        has_keys: row.is_true(2),
    });
    Ok(bootstrap_rows.collect())
}

/// `None` while the cluster has no Secret.
async fn are_secrets_encrypted(session: &mut Session) -> Result<Option<bool>, SqlError> {
    let rows = session.query(SECRET_QUERY, &[]).await?;
    Ok(rows.first().map(|row| row.bytes(0) == Some(ENCRYPTED_PREFIX)))
}

/// The UID of the namespace `kube-system`, if it exists.
async fn read_cluster_uid(session: &mut Session) -> Result<Option<String>, SqlError> {
    let rows = session.query(NAMESPACE_QUERY, &[]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let is_deleted = row.is_true(0);
    if is_deleted {
        return Ok(None);
    }
    match row.bytes(1).and_then(namespace::uid) {
        Some(uid) => Ok(Some(uid)),
        None => Err("its namespace kube-system is stored in a form that Muster does not know".into()),
    }
}

/// The machine that may create the cluster here.
pub(super) async fn read_founder(session: &mut Session) -> Result<Option<Founder>, SqlError> {
    let rows = session.query("SELECT node, name FROM muster_founder", &[]).await?;
    Ok(rows.first().map(|row| Founder { node: row.text(0), name: row.text(1) }))
}
