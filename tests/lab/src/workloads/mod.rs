//! Workloads like users', for a real k3s: PostgreSQL with a client that commits, ServiceLB, pods with a host port
//! that stop slowly, and an admission webhook.

pub mod image;
pub mod manifests;
pub mod session;
pub mod writers;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use muster_core::types::lock;

use self::manifests::{DATABASE_NODE_PORT, DATABASE_PORT, HOST_PORT};
use crate::database::postgres;
use crate::host::Host;
use crate::net::Net;
use crate::run::Run;
use crate::{paths, pods, wait, wire};

const INTERVAL: Duration = Duration::from_secs(1);
const START_TIMEOUT: Duration = Duration::from_secs(200);
/// Deletes the database, with its claim and its volume.
pub const DELETE_DATABASE: &str = "k3s kubectl delete statefulset,pvc,pv -l database --wait=false";

/// The client stops when this is dropped.
#[derive(Debug)]
pub struct Workloads {
    database: Arc<Database>,
    has_service_lb: bool,
}

#[derive(Debug)]
struct Database {
    /// The host of its volume.
    host: Host,
    committed: Mutex<Vec<u64>>,
}

fn net_of(host: &Host) -> Net {
    Net::new(&paths::prefix(&host.lab))
}

impl Database {
    fn prepare_client(&self, program: &str, port: u16) -> Result<Run> {
        // What replaces kube-proxy may serve a machine's own ports only to the programs in its cgroup.
        let is_outside = self.host.k3s_config().is_some_and(|config| config.contains("disable-kube-proxy"));
        let net = net_of(&self.host);
        let namespace = if is_outside { net.switch_path() } else { net.host_path(self.host.index) };
        let client =
            Run::new("nsenter").arg(format!("--net={}", namespace.display())).arg(postgres(program)?);
        let client =
            client.without_env(&["PG"]).env("PGCONNECT_TIMEOUT", "3").within(Duration::from_secs(30));

        Ok(client.args([
            "-h",
            &self.host.address(),
            "-p",
            &port.to_string(),
            "-U",
            "postgres",
            "-d",
            "postgres",
        ]))
    }

    fn run_query(&self, port: u16, sql: &str) -> Result<String> {
        self.prepare_client("psql", port)?.args(["-XAtqc", sql]).ok()
    }

    fn commit_row(&self, port: u16) -> Result<()> {
        let row: u64 = rand::random();
        let sql = format!(
            "CREATE TABLE IF NOT EXISTS rows (id numeric PRIMARY KEY); INSERT INTO rows VALUES ({row})"
        );
        self.run_query(port, &sql)?;

        lock(&self.committed).push(row);
        Ok(())
    }
}

fn has_service_lb(server: &Host) -> bool {
    server.k3s_config().is_some_and(|config| !config.contains("servicelb"))
}

fn keep_committing(database: &Weak<Database>) {
    while let Some(database) = database.upgrade() {
        // The database is often down on purpose.
        drop(database.commit_row(DATABASE_NODE_PORT));
        std::thread::sleep(INTERVAL);
    }
}

/// Repeats an attempt until it succeeds. A timeout names its last error.
fn retry<T>(what: &str, within: Duration, attempt: impl Fn() -> Result<T>) -> Result<T> {
    let mut last = String::new();
    let found = wait::until(what, within, INTERVAL, || {
        Ok(attempt().map_err(|error| last = format!("{error:#}")).ok())
    });
    found.context(last)
}

impl Workloads {
    /// Starts the workloads, with an empty database on this server. An earlier database is deleted.
    ///
    /// # Errors
    /// kubectl fails.
    pub fn start(server: &Host) -> Result<Self> {
        Self::start_on(server, server)
    }

    /// The same with the database on any host.
    ///
    /// # Errors
    /// kubectl fails.
    pub fn start_on(server: &Host, host: &Host) -> Result<Self> {
        let name = format!("postgres-{:08x}", rand::random::<u32>());
        let directory = format!("/var/lib/rancher/k3s/storage/{name}");
        server.shell(DELETE_DATABASE)?;
        host.shell(&format!("install -d -o 999 {directory} && sync {directory} {directory}/.."))?;

        let mut objects = manifests::build_database(&name, host, &directory)?.to_vec();
        objects.push(manifests::build_slow_pods());
        pods::apply(server, &objects)?;

        // Until then, the earlier database may take the client's rows.
        retry("PostgreSQL has its data", START_TIMEOUT, || host.shell(&format!("test -d {directory}/db")))?;
        Ok(Self { has_service_lb: has_service_lb(server), ..Self::connect(host) })
    }

    /// Starts only the client, for a database whose volume is on this server.
    pub fn connect(server: &Host) -> Self {
        let database = Arc::new(Database { host: server.clone(), committed: Mutex::default() });
        let client = Arc::downgrade(&database);
        std::thread::spawn(move || keep_committing(&client));

        Self { database, has_service_lb: has_service_lb(server) }
    }

    /// Adds a webhook for pods that fails closed.
    ///
    /// # Errors
    /// kubectl fails.
    pub fn add_webhook(server: &Host) -> Result<()> {
        pods::apply(server, &manifests::build_webhook()?)
    }

    pub fn has_volume_on(&self, host: &Host) -> bool {
        self.database.host.index == host.index
    }

    /// Waits until all workloads answer, and checks the database. Returns the number of committed rows.
    ///
    /// # Errors
    /// A workload does not answer in time, a committed row is lost, or `pg_amcheck` finds damage.
    pub fn verify(&self, machines: &[Host], within: Duration) -> Result<usize> {
        for host in machines {
            retry(&format!("the host port of {} answers", host.name), within, || Self::read_slow_log(host))?;
        }
        let port = if self.has_service_lb { DATABASE_PORT } else { DATABASE_NODE_PORT };
        retry("PostgreSQL commits", within, || self.database.commit_row(port))?;

        let committed = lock(&self.database.committed).clone();
        let rows =
            retry("PostgreSQL lists its rows", within, || self.database.run_query(port, "TABLE rows"))?;
        let rows: BTreeSet<u64> = rows.lines().filter_map(|row| row.parse().ok()).collect();
        let lost = committed.iter().filter(|row| !rows.contains(*row)).count();
        ensure!(lost == 0, "PostgreSQL has lost {lost} of {} committed rows", committed.len());

        let check = self.database.prepare_client("pg_amcheck", DATABASE_NODE_PORT)?;
        check.args(["--install-missing", "--heapallindexed"]).within(within).ok()?;
        Ok(committed.len())
    }

    /// The lines `started` and `stopped` of a host's slow pod.
    ///
    /// # Errors
    /// Its host port does not answer.
    pub fn read_slow_log(host: &Host) -> Result<String> {
        let url = format!("http://{}:{HOST_PORT}/log", host.address());
        let log = String::from_utf8(wire::get(&net_of(host), None, &url, Duration::from_secs(3))?)?;

        ensure!(log.contains("started"), "{url} answers: {log}");
        Ok(log)
    }
}
