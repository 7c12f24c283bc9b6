//! A client outside the cluster that commits rows to a stack's database, at the address of its Service.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use muster_core::types::lock;
use serde_json::Value;

use super::check::get;
use crate::database::postgres;
use crate::host::Host;
use crate::net::Net;
use crate::run::Run;
use crate::wait;
use crate::worker::Worker;

const INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

struct Connection {
    net: Net,
    address: String,
    password: String,
    committed: Mutex<Vec<u64>>,
}

/// The client stops when this is dropped.
pub(in crate::scenarios::life) struct Rows {
    namespace: String,
    connection: Arc<Connection>,
    _worker: Worker,
}

fn read_text<'a>(object: &'a Value, pointer: &str) -> Result<&'a str> {
    object.pointer(pointer).and_then(Value::as_str).with_context(|| format!("an object lacks {pointer}"))
}

impl Connection {
    fn run_query(&self, sql: &str) -> Result<String> {
        let namespace = self.net.switch_path();
        let psql = Run::new("nsenter").arg(format!("--net={}", namespace.display())).arg(postgres("psql")?);
        let psql = psql.without_env(&["PG"]).env("PGCONNECT_TIMEOUT", "3").env("PGPASSWORD", &self.password);
        psql.args(["-h", &self.address, "-U", "app", "-XAtqc", sql]).within(Duration::from_secs(10)).ok()
    }

    fn commit_row(&self) -> Result<()> {
        let row: u64 = rand::random();
        self.run_query(&format!(
            "CREATE TABLE IF NOT EXISTS rows (id numeric); INSERT INTO rows VALUES ({row})"
        ))?;
        lock(&self.committed).push(row);
        Ok(())
    }
}

impl Rows {
    /// `database` is a `Cluster` of CloudNativePG that is up.
    pub fn start(net: Net, server: &Host, database: &Value) -> Result<Self> {
        let name = read_text(database, "/metadata/name")?;
        let namespace = read_text(database, "/metadata/namespace")?.to_owned();
        let service =
            read_text(database, "/spec/managed/services/additional/0/serviceTemplate/metadata/name")?;
        let found =
            get(server, &format!("-n {namespace} service/{service} secret/{name}-app"), String::new())?;
        let found = Value::Array(found);
        let connection = Arc::new(Connection {
            net,
            address: read_text(&found, "/0/status/loadBalancer/ingress/0/ip")?.to_owned(),
            password: String::from_utf8(BASE64_STANDARD.decode(read_text(&found, "/1/data/password")?)?)?,
            committed: Mutex::default(),
        });

        let client = Arc::clone(&connection);
        let _worker = Worker::repeat(move || {
            // The database is often down on purpose.
            drop(client.commit_row());
            std::thread::sleep(INTERVAL);
        });
        Ok(Self { namespace, connection, _worker })
    }

    /// Waits until the database commits, and checks that it has all earlier rows. Returns their number.
    pub fn verify(&self) -> Result<usize> {
        let mut last_error = String::new();
        let read = wait::until("PostgreSQL commits", ANSWER_TIMEOUT, INTERVAL, || {
            let listed = self.connection.commit_row().and_then(|()| {
                let committed = lock(&self.connection.committed).clone();
                Ok((committed, self.connection.run_query("TABLE rows")?))
            });
            Ok(listed.map_err(|error| last_error = format!("{error:#}")).ok())
        });
        let (committed, rows) = read.context(last_error)?;

        let rows: BTreeSet<u64> = rows.lines().filter_map(|row| row.parse().ok()).collect();
        let lost = committed.iter().filter(|row| !rows.contains(*row)).count();
        ensure!(lost == 0, "PostgreSQL has lost {lost} of {} committed rows", committed.len());
        Ok(committed.len())
    }

    /// The guide's command that gives up the instance on a disk that is gone, for whichever instance that is.
    pub fn build_replace_command(&self, host: &Host) -> String {
        let kubectl = format!("k3s kubectl -n {}", self.namespace);
        let node = r".metadata.annotations.volume\.kubernetes\.io/selected-node";
        format!(
            "names=$({kubectl} get pvc -o 'jsonpath={{.items[?(@{node}==\"{}\")].metadata.name}}') && \
             for name in $names; do {kubectl} delete pvc/$name pod/$name --ignore-not-found --wait=false; done",
            host.name
        )
    }
}
