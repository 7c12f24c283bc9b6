//! The client of the database against a real PostgreSQL and a real MariaDB, which the tests start for
//! themselves.
#![expect(
    clippy::disallowed_methods,
    reason = "the servers are started and filled from outside, with the tools of a shell"
)]
#![expect(clippy::unwrap_used, reason = "whatever fails here fails the test")]

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use muster_core::database::{DatabaseKind, DatabaseSeen, DatabaseTrust, Fault, Founder, Keys};
use muster_core::types::{Known, Secret};
use muster_database::{
    DatabaseAddress, claim_founder_row, inspect, is_restored, raise_revision, record_backup_time,
    release_founder_row,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

/// The servers refuse to run as root.
const NOBODY: u32 = 65534;
/// The password has every character that could break one of the two forms of an endpoint.
const PASSWORD: &str = "a@b/c:d#e%f?g'\"\\ )(&ü";
const TOKEN: &str = "K10abc::server:secret";
/// `/bootstrap/` and the beginning of the SHA-256 of `secret`, and of `other`.
const OWN: &str = "/bootstrap/2bb80d537b1d";
const OTHER: &str = "/bootstrap/d9298a10d1b0";
const UID: &str = "0f8fad5b-d9cb-469f-a165-70867728950e";

/// A server in a directory of its own, which ends with the test.
struct Server {
    kind: DatabaseKind,
    child: Child,
    port: u16,
    directory: tempfile::TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        // PostgreSQL's first process ends all the others with it.
        let signal = if self.kind == DatabaseKind::Postgres { Signal::SIGQUIT } else { Signal::SIGKILL };
        let _ = kill(Pid::from_raw(self.child.id().cast_signed()), signal);
        let _ = self.child.wait();
    }
}

/// A program of a database, as a user that is not root.
fn program(name: &Path, directory: &Path) -> Command {
    let mut command = Command::new("setpriv");
    if Uid::effective().is_root() {
        command.args([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}"), "--clear-groups".to_owned()]);
    }
    command.arg(name).current_dir(directory).env("HOME", directory).env("LC_ALL", "C.UTF-8");
    command
}

/// Where this program is, on the path or in Debian's place for PostgreSQL.
fn find(name: &str, package: &str) -> PathBuf {
    let path = std::env::var("PATH").unwrap_or_default();
    let mut places: Vec<_> = std::env::split_paths(&path).collect();
    places.extend(["/usr/sbin".into(), "/usr/local/sbin".into()]);
    let releases = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    places.extend(releases.map(|release| release.path().join("bin")));
    places
        .into_iter()
        .map(|place| place.join(name))
        .find(|file| file.is_file())
        .unwrap_or_else(|| panic!("{name} is missing. To install it: sudo apt-get install {package}"))
}

fn run(command: &mut Command, input: &str) -> String {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// A file that the server may read and nobody else.
fn give(path: &Path, content: &str) {
    std::fs::write(path, content).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    if Uid::effective().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
}

impl Server {
    fn start(kind: DatabaseKind) -> Self {
        let holder = tempfile::tempdir().unwrap();
        let directory = holder.path();
        if Uid::effective().is_root() {
            chown(directory, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let key = KeyPair::generate().unwrap();
        let leaf =
            CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
        give(&directory.join("ca.pem"), &ca.pem());
        give(&directory.join("tls.crt"), &leaf.pem());
        give(&directory.join("tls.key"), &key.serialize_pem());

        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let data = directory.join("data");
        let (mut command, ready) = match kind {
            DatabaseKind::Postgres => {
                let arguments =
                    ["--auth-local=trust", "--auth-host=scram-sha-256", "--no-sync", "--username=postgres"];
                give(&directory.join("password"), "admin");
                run(
                    program(&find("initdb", "postgresql"), directory).args(arguments).args([
                        "--encoding=UTF8",
                        "--pwfile=password",
                        "--pgdata=data",
                    ]),
                    "",
                );
                let mut command = program(&find("postgres", "postgresql"), directory);
                command
                    .args(["-D", "data", "-h", "127.0.0.1", "-k"])
                    .arg(directory)
                    .args(["-p", &port.to_string()]);
                for setting in ["fsync=off", "ssl=on", "ssl_cert_file=../tls.crt", "ssl_key_file=../tls.key"]
                {
                    command.args(["-c", setting]);
                }
                (command, "ready to accept connections")
            }
            DatabaseKind::Mysql => {
                run(
                    program(&find("mariadb-install-db", "mariadb-server"), directory)
                        .args(["--no-defaults", "--auth-root-authentication-method=normal", "--skip-test-db"])
                        .arg(format!("--datadir={}", data.display())),
                    "",
                );
                let mut command = program(&find("mariadbd", "mariadb-server"), directory);
                command.args(["--no-defaults", "--bind-address=127.0.0.1", "--skip-name-resolve"]);
                command.arg(format!("--port={port}"));
                for (option, file) in [
                    ("datadir", "data"),
                    ("socket", "socket"),
                    ("pid-file", "pid"),
                    ("ssl-cert", "tls.crt"),
                    ("ssl-key", "tls.key"),
                ] {
                    command.arg(format!("--{option}={}", directory.join(file).display()));
                }
                (command, "ready for connections")
            }
        };
        let mut child =
            command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the server starts");
        let mut said = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        let mut before = Vec::new();
        loop {
            let line = said.next().unwrap_or_else(|| panic!("the server ended:\n{}", before.join("\n")));
            if line.contains(ready) {
                break;
            }
            before.push(line);
        }
        // Keep draining the output, so that the server can continue to write.
        std::thread::spawn(move || said.for_each(drop));
        let server = Self { kind, child, port, directory: holder };
        let quoted = PASSWORD.replace('\'', "''");
        server.sql(
            "",
            &match kind {
                DatabaseKind::Postgres => format!("CREATE ROLE k3s LOGIN CREATEDB PASSWORD '{quoted}'"),
                DatabaseKind::Mysql => format!(
                    "CREATE USER k3s IDENTIFIED BY '{}'; GRANT ALL ON *.* TO k3s",
                    quoted.replace('\\', "\\\\")
                ),
            },
        );
        server
    }

    /// Runs these statements as the administrator, and returns the output.
    fn sql(&self, database: &str, statements: &str) -> String {
        let directory = self.directory.path();
        match self.kind {
            DatabaseKind::Postgres => run(
                Command::new(find("psql", "postgresql-client"))
                    .args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-U", "postgres", "-h"])
                    .arg(directory)
                    .args(["-p", &self.port.to_string(), "-d"])
                    .arg(if database.is_empty() { "postgres" } else { database }),
                statements,
            ),
            DatabaseKind::Mysql => run(
                Command::new(find("mariadb", "mariadb-client"))
                    .args(["--no-defaults", "-N", "-B", "-u", "root", "--default-character-set=utf8mb4"])
                    .arg(format!("--socket={}", directory.join("socket").display()))
                    .arg(database),
                statements,
            ),
        }
    }

    fn place(&self, database: &str) -> DatabaseAddress {
        DatabaseAddress {
            kind: self.kind,
            host: "127.0.0.1".to_owned(),
            port: self.port,
            database: database.to_owned(),
            user: "k3s".to_owned(),
            password: Secret::new(PASSWORD.to_owned()),
            trust: DatabaseTrust::Authorities(Some(self.directory.path().join("ca.pem"))),
            client_certificate: None,
        }
    }

    /// A database with kine's table, as k3s's user makes it.
    fn kine(&self, database: &str) {
        match self.kind {
            DatabaseKind::Postgres => {
                self.sql("", &format!("CREATE DATABASE {database} OWNER k3s"));
                self.sql(
                    database,
                    "SET ROLE k3s; CREATE TABLE kine (id BIGSERIAL PRIMARY KEY, name text COLLATE \"C\",
                    created INTEGER, deleted INTEGER, create_revision BIGINT, prev_revision BIGINT, lease INTEGER,
                    value bytea, old_value bytea)",
                );
            }
            DatabaseKind::Mysql => {
                self.sql("", &format!("CREATE DATABASE {database}"));
                self.sql(
                    database,
                    "CREATE TABLE kine (id BIGINT UNSIGNED AUTO_INCREMENT, name VARCHAR(630) CHARACTER SET ascii,
                    created INTEGER, deleted INTEGER, create_revision BIGINT UNSIGNED,
                    prev_revision BIGINT UNSIGNED, lease INTEGER, value MEDIUMBLOB, old_value MEDIUMBLOB,
                    PRIMARY KEY (id))",
                );
            }
        }
    }

    /// One more revision of a name.
    fn put(&self, database: &str, name: &str, deleted: u8, value: &str) {
        self.sql(
            database,
            &format!("INSERT INTO kine (name, deleted, value) VALUES ('{name}', {deleted}, '{value}')"),
        );
    }
}

fn known<T: std::fmt::Debug>(found: Known<T>) -> T {
    match found {
        Known::Yes(value) => value,
        other => panic!("{other:?}"),
    }
}

/// Retries while the server is too busy to answer in time, as an agent does.
async fn asked<T: std::fmt::Debug, F: Future<Output = Known<T>>>(ask: impl Fn() -> F) -> T {
    for _ in 0..20 {
        match ask().await {
            Known::Unknown(unread) if unread.cause.contains("no answer") => {}
            answer => return known(answer),
        }
    }
    known(ask().await)
}

fn cause<T: std::fmt::Debug>(found: Known<T>) -> String {
    let Known::Unknown(unread) = found else { panic!("{found:?}") };
    let text = unread.to_string();
    assert!(!text.contains("a@b"), "the password is in: {text}");
    text
}

async fn seen(place: &DatabaseAddress) -> DatabaseSeen {
    known(inspect(place, TOKEN).await)
}

/// A missing database counts as empty. The first of many machines creates it, and may create the cluster in
/// it.
async fn founders(server: &Server) {
    let place = server.place("founding");
    let empty = seen(&place).await;
    assert_eq!((empty.keys, empty.cluster, empty.founder, empty.faults), (Keys::None, None, None, vec![]));
    assert!(!known(
        release_founder_row(&place, &Founder { node: "n0".to_owned(), name: "node0".to_owned() }).await
    ));

    let asking: Vec<_> = (0..20)
        .map(|number| {
            let me = Founder { node: format!("n{number}"), name: format!("node{number} ü") };
            let place = place.clone();
            tokio::spawn(async move { asked(|| claim_founder_row(&place, &me)).await })
        })
        .collect();
    let mut answers = Vec::new();
    for answer in asking {
        answers.push(answer.await.unwrap());
    }
    let founder = answers[0].clone();
    assert!(answers.iter().all(|answer| *answer == founder), "{answers:?}");
    assert_eq!(server.sql("founding", "SELECT count(*) FROM muster_founder").trim(), "1");
    assert_eq!(seen(&place).await.founder.as_ref(), Some(&founder));

    let stranger = Founder { node: "stranger".to_owned(), name: founder.name.clone() };
    assert_eq!(known(claim_founder_row(&place, &stranger).await), founder);
    assert!(!known(release_founder_row(&place, &stranger).await));
    assert_eq!(known(claim_founder_row(&place, &founder).await), founder);
    assert!(known(release_founder_row(&place, &founder).await));
    assert!(!known(release_founder_row(&place, &founder).await));
    assert_eq!(seen(&place).await.founder, None);
    assert_eq!(known(claim_founder_row(&place, &stranger).await), stranger);
}

/// A backup job records its backup, and the newest record counts.
async fn backups(server: &Server) {
    let place = server.place("founding");
    assert_eq!(seen(&place).await.backed_up_unix, None);
    let noting = [1_800_000_000, 1_800_000_000].map(|at| {
        let place = place.clone();
        tokio::spawn(async move { asked(|| record_backup_time(&place, at)).await })
    });
    for noted in noting {
        noted.await.unwrap();
    }
    assert_eq!(seen(&place).await.backed_up_unix, Some(1_800_000_000));
    known(record_backup_time(&place, 1_800_000_060).await);
    assert_eq!(seen(&place).await.backed_up_unix, Some(1_800_000_060));
}

/// The keys and the cluster from the founding to an emptied database.
async fn cluster(server: &Server) {
    let place = server.place("cluster");
    server.kine("cluster");
    assert_eq!(seen(&place).await.keys, Keys::None);
    server.put("cluster", OTHER, 0, "salt:keys");
    assert_eq!(seen(&place).await.keys, Keys::Foreign);
    server.put("cluster", OTHER, 1, "salt:keys");
    assert_eq!(seen(&place).await.keys, Keys::None);
    server.put("cluster", OWN, 0, "");
    assert_eq!(seen(&place).await.keys, Keys::Begun);
    server.put("cluster", OWN, 0, "salt:keys");
    assert_eq!(seen(&place).await.keys, Keys::Saved);
    assert_eq!(known(inspect(&place, "other").await).keys, Keys::Foreign);

    let name = "/registry/namespaces/kube-system";
    assert_eq!(seen(&place).await.cluster, None);
    server.put("cluster", name, 0, r#"{"metadata":{"uid":"early"}}"#);
    server.put("cluster", name, 0, &format!(r#"{{"metadata":{{"uid":"{UID}"}}}}"#));
    assert_eq!(seen(&place).await.cluster.as_deref(), Some(UID));
    server.put("cluster", name, 0, "k8s:enc:unread");
    assert!(cause(inspect(&place, TOKEN).await).contains("kube-system"));
    server.put("cluster", name, 1, "");
    assert_eq!(seen(&place).await.cluster, None);

    server.sql("cluster", "DELETE FROM kine");
    assert_eq!(seen(&place).await.keys, Keys::None);
    server.sql("cluster", "DROP TABLE kine");
    let dropped = seen(&place).await;
    assert_eq!((dropped.keys, dropped.faults), (Keys::None, vec![]));
}

/// A restored database continues above every revision that was seen, whichever server raises it.
async fn restored(server: &Server) {
    let place = server.place("restored");
    server.kine("restored");
    server
        .sql("restored", "INSERT INTO kine (name, deleted, prev_revision) VALUES ('compact_rev_key', 0, 1)");
    for _ in 0..5 {
        server.put("restored", "/registry/one", 0, "x");
    }
    let before = seen(&place).await.revision;
    assert_eq!(before, 6);
    let is_other = |known: i64, seen: &DatabaseSeen| is_restored(known, seen.revision, seen.raised_revision);
    assert_eq!(known(raise_revision(&place, before).await), before, "nothing was lost");
    server.sql("restored", "DELETE FROM kine WHERE id > 3");
    let now = seen(&place).await;
    assert!(now.revision == 3 && is_other(before, &now));

    let servers = [6, 8, 7, 9, 6, 8, 7, 9].map(|seen| {
        let place = place.clone();
        tokio::spawn(async move { asked(|| raise_revision(&place, seen)).await })
    });
    for server in servers {
        server.await.unwrap();
    }
    let now = seen(&place).await;
    let raised = now.revision;
    assert!(is_other(before, &now), "a server that did not raise it sees that, too: {raised}");
    assert!(!is_other(raised, &now), "one that raised it does not");
    assert_eq!(known(raise_revision(&place, before).await), raised, "once is enough");
    // The next row has a higher revision, and k3s may start from the existing one.
    server.put("restored", "/registry/one", 0, "y");
    assert!(seen(&place).await.revision > raised);
    let compacted = server.sql("restored", "SELECT prev_revision FROM kine WHERE name = 'compact_rev_key'");
    let compacted: i64 = compacted.trim().parse().unwrap();
    assert!(compacted > before && compacted < raised, "{compacted}");

    // kine fills gaps of its own. Later it deletes the replaced and deleted rows that are older than its last
    // thousand revisions.
    let far = raised + 9_000_000;
    server.sql(
        "restored",
        &format!(
            "INSERT INTO kine (id, name, created, deleted, create_revision, prev_revision) VALUES ({far}, 'gap-{far}', 0, 1, 0, 0);
             DELETE FROM kine WHERE deleted <> 0 AND id <= {raised}"
        ),
    );
    let grown = seen(&place).await;
    assert_eq!(grown.revision, far);
    assert!(!is_other(raised, &grown), "a server that was off for long finds the same database");
    assert!(is_other(before, &grown), "one that was off while it was restored does not");
}

/// Each reason for an unknown result has its own message.
async fn refusals(server: &Server) {
    let place = server.place("cluster");
    let inspect = async |place: DatabaseAddress| cause(inspect(&place, TOKEN).await);
    let wrong = DatabaseAddress { password: Secret::new(format!("{PASSWORD}x")), ..place.clone() };
    assert!(inspect(wrong).await.contains("the user k3s: the password is wrong"));

    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let refused = inspect(DatabaseAddress { port: free, ..place.clone() }).await;
    assert!(refused.contains("Connection refused"), "{refused}");
    let nowhere =
        DatabaseAddress { host: "no..host".to_owned(), trust: DatabaseTrust::Plain, ..place.clone() };
    let unknown = inspect(nowhere).await;
    assert!(unknown.contains("the name no..host is unknown"), "{unknown}");

    let other = inspect(DatabaseAddress { host: "localhost".to_owned(), ..place.clone() }).await;
    assert!(other.contains("its certificate is not for localhost"), "{other}");
    let ca = server.directory.path().join("stranger.pem");
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    give(&ca, &params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem());
    let stranger =
        inspect(DatabaseAddress { trust: DatabaseTrust::Authorities(Some(ca)), ..place.clone() }).await;
    assert!(stranger.contains("signed its certificate"), "{stranger}");
    let missing = PathBuf::from("/nowhere/ca.pem");
    let missing =
        inspect(DatabaseAddress { trust: DatabaseTrust::Authorities(Some(missing)), ..place.clone() }).await;
    assert!(missing.contains("/nowhere/ca.pem does not exist"), "{missing}");

    let plain = DatabaseAddress { trust: DatabaseTrust::Plain, ..place.clone() };
    assert_eq!(seen(&plain).await.keys, Keys::None);
    assert!(cause(muster_database::inspect(&place, "abcdef.0123456789abcdef").await).contains("token"));
}

/// PgBouncer in front of a server.
struct Pooler {
    child: Child,
    port: u16,
    _directory: tempfile::TempDir,
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Pooler {
    /// Its version, such as 1 and 21.
    fn version() -> (u32, u32) {
        let said = run(Command::new(find("pgbouncer", "pgbouncer")).arg("--version"), "");
        let mut parts = said.split_whitespace().nth(1).unwrap().split('.').map(|part| part.parse().unwrap());
        (parts.next().unwrap(), parts.next().unwrap())
    }

    fn start(server: &Server, settings: &str) -> Self {
        let holder = tempfile::tempdir().unwrap();
        if Uid::effective().is_root() {
            chown(holder.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let password = PASSWORD.replace('\'', "''");
        let text = format!(
            "[databases]\n* = host=127.0.0.1 port={} user=k3s password='{password}'\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\n{settings}\n",
            server.port
        );
        give(&holder.path().join("pgbouncer.ini"), &text);
        let mut command = program(&find("pgbouncer", "pgbouncer"), holder.path());
        command.arg("pgbouncer.ini").stdin(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let mut said = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        assert!(said.any(|line| line.contains("process up")), "it ended");
        std::thread::spawn(move || said.for_each(drop));
        Self { child, port, _directory: holder }
    }
}

/// k3s prepares its statements once per connection. A pooler may share the server's processes only if it
/// keeps the statements on all of them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn a_pooler_must_keep_prepared_statements() {
    let server = Server::start(DatabaseKind::Postgres);
    server.kine("pooled");
    // Before 1.21 it keeps none.
    let knows = Pooler::version() >= (1, 21);
    let kept =
        |number: u32| if knows { format!("max_prepared_statements = {number}") } else { String::new() };
    for (mode, number, forgets) in [
        ("session", 0, false),
        ("transaction", 0, true),
        ("transaction", 100, !knows),
        ("statement", 100, true),
    ] {
        let pooler = Pooler::start(&server, &format!("pool_mode = {mode}\n{}", kept(number)));
        let place =
            DatabaseAddress { port: pooler.port, trust: DatabaseTrust::Plain, ..server.place("pooled") };
        for _ in 0..3 {
            let faults = seen(&place).await.faults;
            assert_eq!(faults.contains(&Fault::Pooled), forgets, "{mode} {number}: {faults:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgresql() {
    let server = Server::start(DatabaseKind::Postgres);
    assert!(seen(&server.place("postgres")).await.release.starts_with("PostgreSQL "));
    founders(&server).await;
    backups(&server).await;
    cluster(&server).await;
    restored(&server).await;
    refusals(&server).await;

    // A language's collation ignores the slash. ICU's own does not, but puts `a` before `B`.
    server.kine("sorted");
    server.sql("sorted", "CREATE COLLATION shifted (provider = icu, locale = 'und-u-ka-shifted')");
    server.put("sorted", OWN, 0, "salt:keys");
    for name in ["shifted", "en-x-icu"] {
        server.sql("sorted", &format!("ALTER TABLE kine ALTER COLUMN name TYPE text COLLATE \"{name}\""));
        let seen = seen(&server.place("sorted")).await;
        assert_eq!((seen.keys, seen.faults), (Keys::Saved, vec![Fault::Collation(name.to_owned())]));
    }
    // The fix from docs/databases.md.
    server.sql("sorted", "ALTER TABLE kine ALTER COLUMN name TYPE text COLLATE \"C\"");
    assert_eq!(self::seen(&server.place("sorted")).await.faults, vec![]);

    // Since PostgreSQL 15 nobody but its owner may make tables in a database.
    server.sql("", "CREATE DATABASE other; CREATE DATABASE \"Other\"");
    let seen = seen(&server.place("other")).await;
    let faults = vec![
        Fault::Rights("create tables in the schema public".to_owned()),
        Fault::NameDiffersInCase("Other".to_owned()),
    ];
    assert_eq!(seen.faults, faults);
    let me = Founder { node: "n1".to_owned(), name: "node1".to_owned() };
    assert!(cause(claim_founder_row(&server.place("other"), &me).await).contains("permission denied"));

    server.sql("", "ALTER ROLE k3s CONNECTION LIMIT 30; ALTER ROLE k3s NOCREATEDB");
    let seen = self::seen(&server.place("cluster")).await;
    assert_eq!(seen.faults, vec![Fault::Connections { takes: 30 }]);
    let seen = self::seen(&server.place("missing")).await;
    assert_eq!(seen.faults, vec![Fault::Missing("create the database missing".to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB"]
async fn mariadb() {
    let server = Server::start(DatabaseKind::Mysql);
    founders(&server).await;
    backups(&server).await;
    cluster(&server).await;
    restored(&server).await;
    refusals(&server).await;
    assert!(seen(&server.place("cluster")).await.release.starts_with("MariaDB "));
    server.sql("", "SET GLOBAL auto_increment_increment = 3; SET GLOBAL read_only = 1");
    let read_only = "write: the server takes no writes, as a replica does".to_owned();
    assert_eq!(
        seen(&server.place("cluster")).await.faults,
        vec![Fault::AutoIncrementStep(3), Fault::Rights(read_only)]
    );
    server.sql("", "SET GLOBAL auto_increment_increment = 1; SET GLOBAL read_only = 0");

    server.kine("other");
    server.sql("", "CREATE DATABASE Other; REVOKE ALL ON *.* FROM k3s; GRANT SELECT ON other.* TO k3s");
    let seen = seen(&server.place("other")).await;
    let rights = ["create tables in the database other", "write to the table kine"];
    assert_eq!(seen.faults, rights.map(|text| Fault::Rights(text.to_owned())));
    server
        .sql("", "GRANT ALL ON other.* TO k3s; GRANT ALL ON Other.* TO k3s; SET GLOBAL max_connections = 30");
    let seen = self::seen(&server.place("other")).await;
    assert_eq!(
        seen.faults,
        vec![Fault::Connections { takes: 30 }, Fault::NameDiffersInCase("Other".to_owned())]
    );
}

/// A server that accepts the connection and never answers. The test's clock skips ahead while all tasks wait.
#[tokio::test(start_paused = true)]
async fn a_silent_server_is_given_up() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    for kind in [DatabaseKind::Postgres, DatabaseKind::Mysql] {
        let place = DatabaseAddress {
            kind,
            host: "127.0.0.1".to_owned(),
            port: silent.local_addr().unwrap().port(),
            database: "k3s".to_owned(),
            user: "k3s".to_owned(),
            password: Secret::new(PASSWORD.to_owned()),
            trust: DatabaseTrust::Plain,
            client_certificate: None,
        };
        assert!(cause(inspect(&place, TOKEN).await).contains("it gave no answer for 5 s"));
    }
}
