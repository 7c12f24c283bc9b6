//! A client of the API that writes ten times a second at an address, as a controller does: it keeps its
//! connection while that lasts.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use muster::edge::http::{ClientCertificate, Http};
use muster::k3s::kube::KubeApi;
use muster::types::Secret;
use serde_json::json;

use crate::host::Host;
use crate::net::Net;
use crate::wire::on_switch;

/// etcd's error text for a change of leader.
const LEADER_CHANGED: &str = "etcdserver: leader changed";
const EVERY: Duration = Duration::from_millis(100);
const TLS: &str = "/var/lib/rancher/k3s/server/tls";

/// The results of a writer.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Met {
    /// How many writes were sent.
    pub writes: usize,
    /// Descriptions of the failed writes.
    pub lost: Vec<String>,
    /// The number of the last successful write, which the Node now has.
    pub kept: usize,
    /// How often one was sent again because etcd changed its leader.
    pub again: usize,
    /// The duration of the slowest write, in milliseconds.
    pub slowest: u64,
}

#[derive(Debug)]
pub struct Writer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<Met>>,
}

impl Writer {
    /// Starts writing to a server's Node as its administrator, from outside the hosts.
    ///
    /// # Errors
    /// The server has no administrator's certificate.
    pub fn start(net: &Net, server: &Host, at: SocketAddr) -> Result<Self> {
        let file = |name: &str| server.shell(&format!("cat {TLS}/{name}"));
        let ca = file("server-ca.crt")?;
        let shown =
            ClientCertificate::new(&file("client-admin.crt")?, &Secret::new(file("client-admin.key")?));
        let (net, name, stop) = (net.clone(), server.name.clone(), Arc::new(AtomicBool::new(false)));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            on_switch(&net, || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                let http = Http::new();
                let api = KubeApi::new(&http, at, ca.into_bytes(), shown);
                Ok(runtime.block_on(write(&api, &name, &annotation(at.ip()), &stopped)))
            })
        });
        Ok(Self { stop, thread })
    }

    /// Stops the writer and returns its results.
    ///
    /// # Errors
    /// The writer could not start.
    pub fn stop(self) -> Result<Met> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the client panicked"))?.context("the client")
    }
}

/// The annotation in which the client at this address counts its writes.
pub fn annotation(at: IpAddr) -> String {
    format!("lab/{at}")
}

async fn write(api: &KubeApi<'_>, node: &str, annotation: &str, stop: &AtomicBool) -> Met {
    let (mut met, started) = (Met::default(), Instant::now());
    while !stop.load(Ordering::Relaxed) {
        met.writes += 1;
        let began = Instant::now();
        let fields = json!({ "metadata": { "annotations": { annotation: met.writes.to_string() } } });
        let mut answer = api.merge_node(node, fields.clone(), None).await;
        // etcd refuses requests while its leader changes, whichever server has the address. A controller
        // retries.
        for _ in 0..3 {
            if !answer.as_ref().is_err_and(|error| error.to_string().contains(LEADER_CHANGED)) {
                break;
            }
            tokio::time::sleep(EVERY).await;
            met.again += 1;
            answer = api.merge_node(node, fields.clone(), None).await;
        }
        match answer {
            Ok(()) => met.kept = met.writes,
            Err(error) => {
                let mut text = error.to_string();
                let mut cause = std::error::Error::source(&error);
                while let Some(error) = cause {
                    text = format!("{text}: {error}");
                    cause = error.source();
                }
                met.lost.push(format!("after {:.1} s: {text}", started.elapsed().as_secs_f64()));
            }
        }
        met.slowest = met.slowest.max(began.elapsed().as_millis() as u64);
        tokio::time::sleep(EVERY).await;
    }
    met
}
