//! A real PostgreSQL or MariaDB at the switch's address, for clusters without embedded etcd. Its data is kept
//! in memory, and its certificate comes from a CA of the lab.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use tempfile::TempDir;

use crate::net::{GATEWAY, Net};
use crate::process::{Process, Started};
use crate::run::Run;
use crate::setup::packages;
use crate::wait;

pub const DATABASE: &str = "k3s";
pub const USER: &str = "k3s";
/// The user's password, with every character that may break an endpoint.
pub const PASSWORD: &str = "a@b/c:d#e%f?g";
/// The name on the certificate, in addition to the address.
pub const NAME: &str = "db.example.org";
/// Where Debian has the programs of its versions of PostgreSQL.
const POSTGRES: &str = "/usr/lib/postgresql";
/// A memory-backed directory that every Linux has.
const MEMORY: &str = "/dev/shm";
const START: Duration = Duration::from_secs(60);

/// The type of database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Postgres,
    /// MariaDB.
    Mysql,
}

/// A database server. Dropping it ends it.
#[derive(Debug)]
pub struct Database {
    pub kind: Kind,
    /// The authority of its certificate, PEM.
    pub authority: String,
    // Dropped before its directory is removed.
    server: Option<Started>,
    net: Net,
    room: TempDir,
    data: &'static str,
}

impl Kind {
    /// The name in Muster's configuration.
    pub fn word(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
        }
    }

    pub fn port(self) -> u16 {
        match self {
            Self::Postgres => 5432,
            Self::Mysql => 3306,
        }
    }

    /// The user that its server runs as: PostgreSQL refuses root.
    fn account(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
        }
    }

    /// `datastore-endpoint` for a k3s that is configured by hand.
    pub fn endpoint(self) -> String {
        match self {
            Self::Postgres => {
                let password: String = PASSWORD
                    .bytes()
                    .map(|byte| match byte {
                        b if b.is_ascii_alphanumeric() => char::from(b).to_string(),
                        b => format!("%{b:02X}"),
                    })
                    .collect();
                format!("postgres://{USER}:{password}@{GATEWAY}:5432/{DATABASE}?sslmode=verify-full")
            }
            Self::Mysql => format!("mysql://{USER}:{PASSWORD}@tcp({GATEWAY}:3306)/{DATABASE}"),
        }
    }
}

impl Database {
    /// Creates and starts a server with an empty database and its user.
    ///
    /// # Errors
    /// A program is missing or fails.
    pub fn start(net: &Net, kind: Kind) -> Result<Self> {
        packages::also(&packages::DATABASES, &|line| eprintln!("==> {line}"))?;
        let room = tempfile::Builder::new().prefix("muster-lab-db").tempdir_in(MEMORY)?;
        let authority = certificates(room.path())?;
        let mut database = Self { kind, authority, net: net.clone(), room, data: "first", server: None };
        database.own(database.room.path())?;
        let data = database.path("first");
        match kind {
            Kind::Postgres => {
                let init = database.program(&postgres("initdb")?).arg("-D").arg(&data).args([
                    "-U",
                    "postgres",
                    "--no-sync",
                    "--auth-local=trust",
                    "--auth-host=scram-sha-256",
                    "--encoding=UTF8",
                    "--locale=C.UTF-8",
                ]);
                init.within(START).ok()?;
                let rules = "local all all trust\nhostssl all all all scram-sha-256\n";
                fs::write(data.join("pg_hba.conf"), rules).context("say who may connect")?;
            }
            Kind::Mysql => {
                let init =
                    Run::new("mariadb-install-db").args(["--no-defaults", "--user=mysql", "--skip-test-db"]);
                let init = init.arg(format!("--datadir={}", data.display()));
                let init = init.arg(format!("--tmpdir={}", database.room.path().display()));
                init.arg("--auth-root-authentication-method=normal").within(START).ok()?;
            }
        }
        database.back()?;
        match kind {
            Kind::Postgres => {
                database.admin("postgres", &format!("CREATE ROLE {USER} LOGIN PASSWORD '{PASSWORD}'"))?;
                database.admin("postgres", &format!("CREATE DATABASE {DATABASE} OWNER {USER}"))?;
            }
            Kind::Mysql => {
                let grant = format!(
                    "CREATE DATABASE {DATABASE}; CREATE USER '{USER}'@'%' IDENTIFIED BY '{PASSWORD}' REQUIRE SSL; \
                     GRANT ALL ON {DATABASE}.* TO '{USER}'@'%'"
                );
                database.admin("mysql", &grant)?;
            }
        }
        // Keep an empty copy to swap in later.
        database.away()?;
        Run::new("cp").arg("-a").arg(&data).arg(database.path("other")).within(START).ok()?;
        database.back()?;
        Ok(database)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.room.path().join(name)
    }

    fn own(&self, path: &Path) -> Result<()> {
        let account = self.kind.account();
        Run::new("chown").args(["-R", &format!("{account}:{account}")]).arg(path).ok().map(drop)
    }

    /// A program that runs on the switch as the database's user. It ends with this process.
    fn program(&self, program: &Path) -> Run {
        Run::new("ip").args(["netns", "exec", &self.net.switch()]).args(self.as_account()).arg(program)
    }

    fn as_account(&self) -> Vec<String> {
        let account = self.kind.account();
        let words =
            ["setpriv", "--reuid", account, "--regid", account, "--clear-groups", "--pdeathsig", "KILL"];
        words.map(str::to_owned).to_vec()
    }

    /// Runs SQL as the administrator.
    ///
    /// # Errors
    /// The database is down, or refuses the SQL.
    pub fn admin(&self, database: &str, sql: &str) -> Result<String> {
        let room = self.room.path();
        let run = match self.kind {
            Kind::Postgres => {
                let client = postgres("psql")?;
                let run = Run::new(&client.display().to_string()).arg("-h").arg(room);
                run.args(["-U", "postgres", "-d", database, "-XAtq", "-v", "ON_ERROR_STOP=1"])
            }
            Kind::Mysql => {
                let socket = format!("--socket={}", room.join("socket").display());
                let run = Run::new("mariadb").args([
                    "--no-defaults",
                    "--skip-ssl",
                    "-N",
                    "-B",
                    "-u",
                    "root",
                    &socket,
                ]);
                run.args(["-D", database])
            }
        };
        // Not passed as an argument, because it may contain a password.
        run.input(sql).ok()
    }

    /// Shuts the server down, which closes its port.
    ///
    /// # Errors
    /// It does not end.
    pub fn away(&mut self) -> Result<()> {
        let Some(server) = self.server.take() else { return Ok(()) };
        let pid = i32::try_from(server.0.id())?;
        // PostgreSQL ends its clients at SIGINT and waits for them at SIGTERM.
        let signal = if self.kind == Kind::Postgres { "-INT" } else { "-TERM" };
        Run::new("kill").args([signal, &pid.to_string()]).ok()?;
        match Process::of(pid) {
            Some(process) => process.gone(START).context("the database does not end"),
            None => Ok(()),
        }
    }

    /// Starts the server again with its old data.
    ///
    /// # Errors
    /// It does not start.
    pub fn back(&mut self) -> Result<()> {
        if self.server.is_some() {
            return Ok(());
        }
        let room = self.room.path().display();
        let (data, port) = (self.path(self.data), self.kind.port());
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.net.switch()]).args(self.as_account());
        match self.kind {
            Kind::Postgres => {
                command.arg(postgres("postgres")?).arg("-D").arg(&data);
                let settings = [
                    format!("listen_addresses={GATEWAY}"),
                    format!("port={port}"),
                    format!("unix_socket_directories={room}"),
                    format!("ssl_cert_file={room}/server.crt"),
                    format!("ssl_key_file={room}/server.key"),
                ];
                let quick = [
                    "ssl=on",
                    "fsync=off",
                    "synchronous_commit=off",
                    "full_page_writes=off",
                    "max_connections=500",
                ];
                for setting in settings.iter().map(String::as_str).chain(quick) {
                    command.args(["-c", setting]);
                }
            }
            Kind::Mysql => {
                command.args(["mariadbd", "--no-defaults", "--skip-name-resolve", "--max-connections=500"]);
                command.args(["--innodb-flush-log-at-trx-commit=0", "--innodb-flush-method=nosync"]);
                command.args(["--innodb-log-file-size=16M", "--innodb-use-native-aio=0"]);
                // At its start MariaDB deletes the temporary tables in that directory, also those of others.
                command.args([format!("--datadir={}", data.display()), format!("--tmpdir={room}")]);
                command.args([format!("--bind-address={GATEWAY}"), format!("--port={port}")]);
                command.args([format!("--socket={room}/socket"), format!("--pid-file={room}/pid")]);
                command
                    .args([format!("--ssl-cert={room}/server.crt"), format!("--ssl-key={room}/server.key")]);
            }
        }
        let log = fs::OpenOptions::new().create(true).append(true).open(self.path("log"))?;
        command.current_dir(self.room.path()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let server = self.server.insert(Started(command.spawn().context("start the database")?));
        let pid = i32::try_from(server.0.id())?;
        let database = if self.kind == Kind::Postgres { "postgres" } else { "mysql" };
        wait::until("the database answers", START, Duration::from_millis(100), || {
            if Process::of(pid).is_none() {
                let log = fs::read_to_string(self.path("log")).unwrap_or_default();
                bail!("the database ended: {}", crate::run::last_lines(&log, 5));
            }
            Ok(self.admin(database, "SELECT 1").ok().map(drop))
        })
    }

    /// Deletes every row under the running servers. [`Database::filled`] brings them back.
    ///
    /// # Errors
    /// The database refuses it.
    pub fn emptied(&self) -> Result<()> {
        self.admin(DATABASE, "CREATE TABLE kept AS SELECT * FROM kine; DELETE FROM kine").map(drop)
    }

    /// Puts the deleted rows back, in place of what was written since.
    ///
    /// # Errors
    /// The database refuses it.
    pub fn filled(&self) -> Result<()> {
        let sql = "DELETE FROM kine; INSERT INTO kine SELECT * FROM kept; DROP TABLE kept";
        self.admin(DATABASE, sql).map(drop)
    }

    /// Backs the rows up.
    ///
    /// # Errors
    /// The database refuses it.
    pub fn saved(&self) -> Result<()> {
        self.admin(DATABASE, "CREATE TABLE kept AS SELECT * FROM kine").map(drop)
    }

    /// Restores the backup under running servers in one transaction, like `pg_restore --single-transaction`.
    /// No write of the servers comes in between, and the row id sequence goes back too.
    ///
    /// # Errors
    /// The database refuses it.
    pub fn restored(&self) -> Result<()> {
        let rows = "DELETE FROM kine; INSERT INTO kine SELECT * FROM kept";
        let sql = match self.kind {
            Kind::Postgres => format!(
                "BEGIN; LOCK TABLE kine; {rows}; SELECT setval('kine_id_seq', (SELECT max(id) FROM kine)); DROP TABLE kept; COMMIT"
            ),
            Kind::Mysql => format!(
                "LOCK TABLES kine WRITE, kept WRITE; {rows}; ALTER TABLE kine AUTO_INCREMENT = 1; UNLOCK TABLES; DROP TABLE kept"
            ),
        };
        self.admin(DATABASE, &sql).map(drop)
    }

    /// The highest row id, which is kine's revision.
    ///
    /// # Errors
    /// The database is down.
    pub fn revision(&self) -> Result<i64> {
        Ok(self.admin(DATABASE, "SELECT max(id) FROM kine")?.trim().parse()?)
    }

    /// Swaps in another database server. The first call brings an empty one, and the next call the old one
    /// again.
    ///
    /// # Errors
    /// One of them does not end or start.
    pub fn swapped(&mut self) -> Result<()> {
        self.away()?;
        self.data = if self.data == "first" { "other" } else { "first" };
        self.back()
    }

    /// The latest row of each name that starts with `prefix`.
    ///
    /// # Errors
    /// The database is down, or has no such table.
    pub fn keys(&self, prefix: &str) -> Result<Vec<String>> {
        let sql = format!(
            "SELECT name FROM kine WHERE deleted = 0 AND name LIKE '{prefix}%' \
             AND id IN (SELECT MAX(id) FROM kine GROUP BY name) ORDER BY name"
        );
        Ok(self.admin(DATABASE, &sql)?.lines().map(str::to_owned).collect())
    }

    /// The value of a key in PostgreSQL, with escapes for unprintable bytes.
    ///
    /// # Errors
    /// The database is down, or has no such table.
    pub fn value(&self, key: &str) -> Result<String> {
        self.admin(
            DATABASE,
            &format!(
                "SELECT encode(value, 'escape') FROM kine WHERE name = '{key}' ORDER BY id DESC LIMIT 1"
            ),
        )
    }
}

/// A program of the newest PostgreSQL that is installed; Debian keeps them off the path.
pub(crate) fn postgres(program: &str) -> Result<PathBuf> {
    let versions = fs::read_dir(POSTGRES).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<PathBuf> =
        versions.map(|dir| dir.join("bin").join(program)).filter(|file| file.exists()).collect();
    found.sort();
    found.pop().with_context(|| format!("there is no {program} below {POSTGRES}: apt-get install postgresql"))
}

/// Writes the server's key and certificate. Returns the CA certificate.
fn certificates(room: &Path) -> Result<String> {
    let key = KeyPair::generate()?;
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    authority.distinguished_name.push(DnType::CommonName, "the lab's authority for databases");
    let pem = authority.self_signed(&key)?.pem();
    let issuer = Issuer::new(authority, key);
    let key = KeyPair::generate()?;
    let mut server = CertificateParams::new([GATEWAY.to_owned(), NAME.to_owned()])?;
    server.distinguished_name.push(DnType::CommonName, NAME);
    fs::write(room.join("server.crt"), server.signed_by(&key, &issuer)?.pem())?;
    fs::write(room.join("server.key"), key.serialize_pem())?;
    // PostgreSQL refuses a key that others can read.
    Run::new("chmod").arg("600").arg(room.join("server.key")).ok()?;
    Ok(pem)
}
