//! Requests to the Kubernetes API with a credential that a host really has.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::host::Host;

/// Sends requests from a host with one credential.
pub(super) struct Client<'a> {
    host: &'a Host,
    /// Below k3s's data directory.
    directory: &'static str,
    port: u16,
    /// The options of curl that authenticate it.
    credential: String,
}

impl<'a> Client<'a> {
    pub fn of_agent(host: &'a Host, name: &str) -> Self {
        let credential = format!("--cert client-{name}.crt --key client-{name}.key");
        Self { host, directory: "agent", port: 6444, credential }
    }

    pub fn of_administrator(host: &'a Host) -> Self {
        Self { directory: "server/tls", port: 6443, ..Self::of_agent(host, "admin") }
    }

    /// `file` has the header with a service account's token.
    pub fn of_service_account(host: &'a Host, file: &str) -> Self {
        Self { credential: format!("-H @{file}"), ..Self::of_agent(host, "") }
    }

    /// Returns the status and the body.
    pub fn send(&self, method: &str, path: &str, body: &Value) -> Result<(u16, String)> {
        let Self { host, directory, port, credential } = self;
        let kind = if method == "PATCH" { "strategic-merge-patch+json" } else { "json" };
        let data = if body.is_null() { String::new() } else { format!("-d '{body}'") };
        let output = host.shell(&format!(
            "cd /var/lib/rancher/k3s/{directory}; curl -sS --noproxy '*' -w ' %{{http_code}}' --cacert server-ca.crt \
             {credential} -X {method} -H 'Content-Type: application/{kind}' {data} 'https://127.0.0.1:{port}/{path}'"
        ))?;
        let (text, status) = output.trim_end().rsplit_once(' ').context("curl printed no status")?;
        Ok((status.parse()?, text.to_owned()))
    }

    pub fn expect(&self, wanted: u16, method: &str, path: &str, body: &Value) -> Result<String> {
        let (status, text) = self.send(method, path, body)?;
        ensure!(status == wanted, "{method} {path} {body} got {status}, and not {wanted}: {text}");
        Ok(text)
    }
}
