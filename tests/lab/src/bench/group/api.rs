//! A client of the API. Unlike kubectl, it takes almost no processor time from the hosts.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use muster_core::types::Secret;
use muster_sys::edge::http::{ClientCertificate, Credentials, HttpRequest, WriteMode};
use serde_json::{Value, json};

use crate::host::Host;
use crate::net::Net;
use crate::wire;

const CONFIG_MAPS: &str = "api/v1/namespaces/default/configmaps";
const TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// A ConfigMap whose creation was acknowledged.
pub(super) struct Write {
    pub name: String,
    pub at: Instant,
}

/// The writes during an event.
pub(super) struct Written<T> {
    pub outcome: T,
    pub writes: Vec<Write>,
    pub longest_gap: Duration,
}

/// One request, and how it went.
pub(in crate::bench) struct Call {
    pub is_write: bool,
    pub has_succeeded: bool,
    pub took: Duration,
}

pub(in crate::bench) struct Api {
    pub net: Net,
    admin: ClientCertificate,
    requests: AtomicU64,
}

fn locate(server: &Host, path: &str) -> String {
    format!("https://{}:6443/{path}", server.address())
}

impl Api {
    pub fn new(net: Net, server: &Host) -> Result<Self> {
        let read = |kind: &str| {
            server.read_as_mounted(&format!("/var/lib/rancher/k3s/server/tls/client-admin.{kind}"))
        };
        let admin = ClientCertificate::new(&read("crt")?, &Secret::new(read("key")?));
        Ok(Self { net, admin, requests: AtomicU64::default() })
    }

    pub fn list(&self, server: &Host, resource: &str) -> Result<Vec<Value>> {
        self.list_at(server, &format!("api/v1/namespaces/default/{resource}"))
    }

    pub fn list_at(&self, server: &Host, path: &str) -> Result<Vec<Value>> {
        let url = locate(server, path);
        let body = wire::get_as(Credentials::Certificate(&self.admin), &self.net, None, &url, TIMEOUT)?;
        Ok(serde_json::from_value(serde_json::from_slice::<Value>(&body)?["items"].take())?)
    }

    /// Returns the object as the API has stored it.
    pub fn create(&self, server: &Host, path: &str, object: &Value) -> Result<Value> {
        wire::on_switch(&self.net, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let url = locate(server, path);
            let credentials = Credentials::Certificate(&self.admin);
            let request = HttpRequest { credentials, ..HttpRequest::anonymous(&url, TIMEOUT, 1 << 20) };

            let body = object.to_string().into_bytes();
            let answer = runtime.block_on(wire::client().write(WriteMode::Create, &request, body))?;
            ensure!(answer.status == 201, "{url} answers {}", answer.status);
            Ok(serde_json::from_slice(&answer.body)?)
        })
    }

    /// Creates a ConfigMap, or reads a namespace, which also needs etcd's quorum.
    pub fn time_call(&self, server: &Host, is_write: bool, timeout: Duration) -> Result<Call> {
        wire::on_switch(&self.net, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let http = wire::client();
            let url = locate(server, if is_write { CONFIG_MAPS } else { "api/v1/namespaces/default" });
            let credentials = Credentials::Certificate(&self.admin);
            let request = HttpRequest { credentials, ..HttpRequest::anonymous(&url, timeout, 1 << 20) };

            let began = Instant::now();
            let answer = if is_write {
                let object = json!({ "metadata": { "name": self.name_object(server) } }).to_string();
                runtime.block_on(http.write(WriteMode::Create, &request, object.into_bytes()))
            } else {
                runtime.block_on(http.get(&request))
            };
            let has_succeeded = answer.is_ok_and(|answer| matches!(answer.status, 200 | 201));
            Ok(Call { is_write, has_succeeded, took: began.elapsed() })
        })
    }

    fn name_object(&self, host: &Host) -> String {
        format!("{}-{}", host.name, self.requests.fetch_add(1, Ordering::Relaxed))
    }

    /// Writes through each of the hosts until the event ends.
    pub(super) fn write_during<T>(
        &self,
        hosts: &[Host],
        event: impl FnOnce() -> Result<T>,
    ) -> Result<Written<T>> {
        let stop = AtomicBool::new(false);
        let mut writes = Vec::new();
        let mut moments = vec![Instant::now()];

        let outcome = std::thread::scope(|scope| {
            let clients =
                Vec::from_iter(hosts.iter().map(|host| scope.spawn(|| self.write_until(host, &stop))));
            let outcome = event();
            moments.push(Instant::now());

            stop.store(true, Ordering::Relaxed);
            for client in clients {
                writes.extend(client.join().map_err(|_| anyhow!("a client panicked"))??);
            }
            outcome
        })?;

        moments.extend(writes.iter().map(|write| write.at));
        moments.sort();
        let longest_gap = moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        Ok(Written { outcome, writes, longest_gap })
    }

    /// Keeps trying to write through a host, whether it is a server or not.
    fn write_until(&self, host: &Host, stop: &AtomicBool) -> Result<Vec<Write>> {
        wire::on_switch(&self.net, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let http = wire::client();
            let url = locate(host, CONFIG_MAPS);
            let credentials = Credentials::Certificate(&self.admin);
            let request = HttpRequest { credentials, ..HttpRequest::anonymous(&url, TIMEOUT, 1 << 20) };

            let mut writes = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let name = self.name_object(host);
                let object = json!({ "metadata": { "name": name } }).to_string();
                let answer = runtime.block_on(http.write(WriteMode::Create, &request, object.into_bytes()));
                if answer.is_ok_and(|answer| answer.status == 201) {
                    writes.push(Write { name, at: Instant::now() });
                }
                std::thread::sleep(WRITE_INTERVAL);
            }
            Ok(writes)
        })
    }
}
