//! A client of the API that writes ten times a second at an address, as a controller does: it keeps its
//! connection while that lasts.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use muster_core::types::Secret;
use muster_kube::KubeApi;
use muster_sys::edge::http::ClientCertificate;
use serde_json::json;

use crate::host::Host;
use crate::journal;
use crate::net::Net;
use crate::wire::on_switch;

/// etcd's error text for a change of leader.
const LEADER_CHANGED: &str = "etcdserver: leader changed";
/// The line that etcd logs when a leader that stops hands over. It drops the proposals of that moment, and
/// tells nobody.
pub const HANDS_OVER: &str = "starts to transfer leadership";
/// How far apart the start of a dropped write and that line may be, in seconds.
const SAME_MOMENT: f64 = 0.5;
const EVERY: Duration = Duration::from_millis(100);
const TLS: &str = "/var/lib/rancher/k3s/server/tls";

/// The results of a writer.
#[derive(Debug, Default, Clone)]
pub struct Met {
    /// How many writes were sent.
    pub writes: usize,
    /// Descriptions of the failed writes.
    pub lost: Vec<String>,
    /// When each of them began, by the clock of the journals.
    lost_at: Vec<f64>,
    /// The number of the last successful write, which the Node now has.
    pub kept: usize,
    /// How often one was sent again because etcd changed its leader.
    pub again: usize,
    /// The duration of the slowest write, in milliseconds.
    pub slowest: u64,
}

impl Met {
    /// The seconds from the first failed write to the end of the last one, at most.
    pub fn outage(&self) -> f64 {
        let span = self.lost_at.first().zip(self.lost_at.last()).map_or(0.0, |(first, last)| last - first);
        span + Duration::from_millis(self.slowest).as_secs_f64()
    }

    /// Takes one write off the lost ones for each handover at its start.
    fn excuse(&mut self, handovers: impl Iterator<Item = f64>) {
        for handover in handovers {
            if let Some(nth) = self.lost_at.iter().position(|at| (at - handover).abs() <= SAME_MOMENT) {
                self.lost_at.remove(nth);
                self.lost.remove(nth);
            }
        }
    }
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
        Self::with_retry(net, server, at, None)
    }

    /// The same, but a failed write is sent once more to `other`, as by a client of several servers.
    ///
    /// # Errors
    /// The server has no administrator's certificate.
    pub fn with_retry(net: &Net, server: &Host, at: SocketAddr, other: Option<SocketAddr>) -> Result<Self> {
        let file = |name: &str| server.shell(&format!("cat {TLS}/{name}"));
        let ca = file("server-ca.crt")?;
        let (certificate, key) = (file("client-admin.crt")?, Secret::new(file("client-admin.key")?));
        let (net, name, stop) = (net.clone(), server.name.clone(), Arc::new(AtomicBool::new(false)));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            on_switch(&net, || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                let http = crate::wire::client();
                let api = |at| {
                    KubeApi::new(
                        &http,
                        at,
                        ca.clone().into_bytes(),
                        ClientCertificate::new(&certificate, &key),
                    )
                };
                runtime.block_on(write(
                    &api(at),
                    other.map(api).as_ref(),
                    &name,
                    &annotation(at.ip()),
                    &stopped,
                ))
            })
        });
        Ok(Self { stop, thread })
    }

    /// Stops the writer and returns its results. A write that the etcd of one of these hosts dropped in a
    /// handover does not count as lost.
    ///
    /// # Errors
    /// The writer could not start.
    pub fn stop(self, hosts: &[Host]) -> Result<Met> {
        self.stop.store(true, Ordering::Relaxed);
        let mut met =
            self.thread.join().map_err(|_| anyhow!("the client panicked"))?.context("the client")?;
        for host in hosts {
            if !met.lost.is_empty() {
                met.excuse(journal::times(&host.journal(Some("k3s.service"), &[])?, HANDS_OVER));
            }
        }
        Ok(met)
    }
}

/// The annotation in which the client at this address counts its writes.
pub fn annotation(at: IpAddr) -> String {
    format!("lab/{at}")
}

async fn write(
    api: &KubeApi<'_>,
    other: Option<&KubeApi<'_>>,
    node: &str,
    annotation: &str,
    stop: &AtomicBool,
) -> Result<Met> {
    let (mut met, started) = (Met::default(), Instant::now());
    while !stop.load(Ordering::Relaxed) {
        met.writes += 1;
        let (began, at) = (Instant::now(), journal::now()?);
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
        if let (Err(_), Some(other)) = (&answer, other) {
            answer = other.merge_node(node, fields, None).await;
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
                met.lost_at.push(at);
            }
        }
        met.slowest = met.slowest.max(began.elapsed().as_millis() as u64);
        tokio::time::sleep(EVERY).await;
    }
    Ok(met)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handover_excuses_one_write_of_its_own_moment() {
        let lost = ["early", "dropped", "next"].map(str::to_owned).to_vec();
        let mut met = Met { lost, lost_at: vec![90.0, 100.0, 100.2], ..Met::default() };
        let journal = "[  95.0] k3s[3]: 86bf [term 3] starts to transfer leadership to 413b\n\
            [ 100.1] k3s[3]: 413b [term 4] starts to transfer leadership to 86bf\n";
        met.excuse(journal::times(journal, HANDS_OVER));
        assert_eq!(met.lost, ["early", "next"]);
    }
}
