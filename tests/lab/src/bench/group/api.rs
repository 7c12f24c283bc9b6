//! A client of the default namespace. Unlike kubectl, it takes almost no processor time from the hosts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use muster::edge::http::{ClientCertificate, Credentials, Http, HttpRequest, WriteMode};
use muster::types::Secret;
use serde_json::{Value, json};

use crate::host::Host;
use crate::net::Net;
use crate::wire;

const TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// A ConfigMap whose creation was acknowledged.
pub(super) struct Write {
    pub name: String,
    pub at: Instant,
}

pub(super) struct Api {
    pub net: Net,
    admin: ClientCertificate,
}

fn locate(server: &Host, resource: &str) -> String {
    format!("https://{}:6443/api/v1/namespaces/default/{resource}", server.address())
}

impl Api {
    pub fn new(net: Net, server: &Host) -> Result<Self> {
        let read = |kind: &str| {
            server.read_as_mounted(&format!("/var/lib/rancher/k3s/server/tls/client-admin.{kind}"))
        };
        Ok(Self { net, admin: ClientCertificate::new(&read("crt")?, &Secret::new(read("key")?)) })
    }

    pub fn list(&self, server: &Host, resource: &str) -> Result<Vec<Value>> {
        let url = locate(server, resource);
        let body = wire::get_as(Credentials::Certificate(&self.admin), &self.net, None, &url, TIMEOUT)?;
        Ok(serde_json::from_value(serde_json::from_slice::<Value>(&body)?["items"].take())?)
    }

    /// Keeps trying to write through a host, whether it is a server or not.
    pub fn write_until(&self, host: &Host, stop: &AtomicBool) -> Result<Vec<Write>> {
        wire::on_switch(&self.net, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let http = Http::new();
            let url = locate(host, "configmaps");
            let credentials = Credentials::Certificate(&self.admin);
            let request = HttpRequest { credentials, ..HttpRequest::anonymous(&url, TIMEOUT, 1 << 20) };

            let mut writes = Vec::new();
            for number in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let name = format!("{}-{number}", host.name);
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
