//! Reads what an external database holds: whether k3s has saved a cluster in it, and with which token. k3s writes
//! through kine, which keeps every change as a row of the table `kine`, named like an etcd key.

use muster_core::database::{DatabaseSeen, Fault, Founder, Keys};
use muster_core::types::Known;

use super::backup::read_backup_time;
use super::revision::{read_last_raise, read_revision};
use super::session::{Session, with_deadline};
use super::sql::{ServerInfo, SqlError, SqlErrorKind, SqlRow};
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

async fn inspect_missing_database(address: &DatabaseAddress) -> Result<DatabaseSeen, SqlError> {
    let empty_database = |release, faults| DatabaseSeen {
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
    };
    let mut session = match Session::open_server(address).await {
        Ok(session) => session,
        // The user may not connect outside the missing database, and so cannot create it.
        Err(sql_error) if sql_error.kind == SqlErrorKind::Denied => {
            let fault =
                Fault::Missing(format!("create the database {}: {}", address.database, sql_error.text));
            return Ok(empty_database(String::new(), vec![fault]));
        }
        Err(sql_error) => return Err(sql_error),
    };
    let server = session.inspect_server_without_database().await;
    session.close().await;
    server.map(|server| {
        // Here a lacking privilege means that the missing database cannot be created.
        let faults = server.faults.into_iter().map(|fault| match fault {
            Fault::Rights(what) => Fault::Missing(what),
            fault => fault,
        });
        empty_database(server.release, faults.collect())
    })
}

async fn inspect_existing_database(session: &mut Session, token: &str) -> Result<DatabaseSeen, SqlError> {
    let server = session.inspect_server().await?;
    let mut bootstrap_rows = Vec::new();
    let mut revision = 0;
    // After a restore, Muster raises kine's revision counter. This is the value to which it last did so.
    let mut raised_revision = 0;
    let (mut cluster, mut encrypts) = (None, None);
    if server.has_kine_table {
        let answer = session.query(BOOTSTRAP_QUERY, &[]).await?;
        bootstrap_rows.extend(answer.iter().map(|row| keys::BootstrapRow {
            name: row.text(0),
            deleted: row.is_true(1),
            has_keys: row.is_true(2),
        }));
        revision = read_revision(session).await?;
        raised_revision = read_last_raise(session).await?;
        encrypts =
            session.query(SECRET_QUERY, &[]).await?.first().map(|row| row.bytes(0) == Some(ENCRYPTED_PREFIX));
        let is_deleted = |row: &SqlRow| row.is_true(0);
        cluster = match session.query(NAMESPACE_QUERY, &[]).await?.first() {
            Some(row) if !is_deleted(row) => {
                let unknown_format =
                    "its namespace kube-system is stored in a form that Muster does not know";
                Some(row.bytes(1).and_then(namespace::uid).ok_or(unknown_format)?)
            }
            _ => None,
        };
    }
    let founder = if server.has_founder_table { read_founder(session).await? } else { None };
    let backed_up_unix = if server.has_backup_table { read_backup_time(session).await } else { None };
    let keys = keys::classify(token, &bootstrap_rows).ok_or("k3s refuses the form of the cluster token")?;
    let ServerInfo { faults, release, .. } = server;
    Ok(DatabaseSeen {
        keys,
        cluster,
        encrypts_secrets: encrypts,
        founder,
        backed_up_unix,
        faults,
        release,
        revision,
        raised_revision,
        was_restored: false,
    })
}

/// The machine that may create the cluster here.
pub(super) async fn read_founder(session: &mut Session) -> Result<Option<Founder>, SqlError> {
    let rows = session.query("SELECT node, name FROM muster_founder", &[]).await?;
    Ok(rows.first().map(|row| Founder { node: row.text(0), name: row.text(1) }))
}
