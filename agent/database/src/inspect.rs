//! Reads what an external database holds: whether k3s has saved a cluster in it, and with which token. k3s writes
//! through kine, which keeps every change as a row of the table `kine`, named like an etcd key.

use muster_core::database::{DatabaseSeen, Fault, Founder, Keys};
use muster_core::types::Known;

use super::backup::noted;
use super::revision::{highest, last_raised};
use super::session::{Session, within};
use super::sql::{ServerInfo, SqlError, SqlErrorKind};
use super::{DatabaseAddress, keys, namespace};

/// The newest version of each bootstrap row, in which k3s saves a cluster's keys. A range is used rather than
/// `LIKE`, so that the index serves the query under every collation.
const KEYS: &str = "
    SELECT kine.name, kine.deleted, coalesce(octet_length(kine.value), 0)
    FROM kine JOIN (
        SELECT max(id) AS id FROM kine
        WHERE name >= '/bootstrap/' AND name <= '/bootstrap/ffffffffffffffff' GROUP BY name
    ) AS newest ON kine.id = newest.id";

/// The last row of the namespace `kube-system`.
const NAMESPACE: &str = "
    SELECT deleted, value FROM kine
    WHERE name = '/registry/namespaces/kube-system' ORDER BY id DESC LIMIT 1";

/// The first bytes of one Secret, as they were last written.
const SECRET: &str = "
    SELECT substr(value, 1, 8) FROM kine
    WHERE name >= '/registry/secrets/' AND name < '/registry/secrets0' ORDER BY name DESC, id DESC LIMIT 1";
/// Kubernetes puts this before a value that it has encrypted.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// Inspects the database for a k3s with this token. Changes nothing.
///
/// `token` is the server token as k3s gets it, with or without the CA hash and the user in front.
pub async fn inspect(place: &DatabaseAddress, token: &str) -> Known<DatabaseSeen> {
    within(place, async {
        match Session::open(place).await {
            Err(sql_error) if sql_error.why == SqlErrorKind::NoDatabase => missing(place).await,
            Err(sql_error) => Err(sql_error),
            Ok(mut session) => {
                let seen = read(&mut session, token).await;
                session.close().await;
                seen
            }
        }
    })
    .await
}

/// Inspects a server that lacks this database.
async fn missing(place: &DatabaseAddress) -> Result<DatabaseSeen, SqlError> {
    let seen = |release, faults| DatabaseSeen {
        keys: Keys::None,
        cluster: None,
        founder: None,
        backed_up_unix: None,
        faults,
        release,
        revision: 0,
        raised: 0,
        encrypts: None,
        restored: false,
    };
    let mut session = match Session::open_server(place).await {
        Ok(session) => session,
        // Creating it needs a connection to the server outside this database.
        Err(sql_error) if sql_error.why == SqlErrorKind::Denied => {
            let fault = Fault::Missing(format!("create the database {}: {}", place.database, sql_error.text));
            return Ok(seen(String::new(), vec![fault]));
        }
        Err(sql_error) => return Err(sql_error),
    };
    let server = session.without().await;
    session.close().await;
    server.map(|server| {
        let faults = server.faults.into_iter().map(|fault| match fault {
            Fault::Rights(what) => Fault::Missing(what),
            fault => fault,
        });
        seen(server.release, faults.collect())
    })
}

async fn read(session: &mut Session, token: &str) -> Result<DatabaseSeen, SqlError> {
    let server = session.server().await?;
    let (mut rows, mut cluster, mut revision, mut raised) = (Vec::new(), None, 0, 0);
    let mut encrypts = None;
    if server.kine {
        let answer = session.ask(KEYS, &[]).await?;
        rows.extend(answer.iter().map(|row| keys::BootstrapRow {
            name: row.text(0),
            deleted: row.is(1),
            filled: row.is(2),
        }));
        revision = highest(session).await?;
        raised = last_raised(session).await?;
        encrypts = session.ask(SECRET, &[]).await?.first().map(|row| row.bytes(0) == Some(ENCRYPTED));
        cluster = match session.ask(NAMESPACE, &[]).await?.first() {
            Some(row) if !row.is(0) => {
                let unread = "its namespace kube-system is stored in a form that Muster does not know";
                Some(row.bytes(1).and_then(namespace::uid).ok_or(unread)?)
            }
            _ => None,
        };
    }
    let founder = if server.founder { founder(session).await? } else { None };
    let backed_up_unix = if server.backup { noted(session).await } else { None };
    let keys = keys::of(token, &rows).ok_or("k3s refuses the form of the cluster token")?;
    let ServerInfo { faults, release, .. } = server;
    Ok(DatabaseSeen {
        keys,
        cluster,
        encrypts,
        founder,
        backed_up_unix,
        faults,
        release,
        revision,
        raised,
        restored: false,
    })
}

/// The machine that may create the cluster here.
pub(super) async fn founder(session: &mut Session) -> Result<Option<Founder>, SqlError> {
    let rows = session.ask("SELECT node, name FROM muster_founder", &[]).await?;
    Ok(rows.first().map(|row| Founder { node: row.text(0), name: row.text(1) }))
}
