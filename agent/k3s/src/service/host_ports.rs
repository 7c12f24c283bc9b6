//! Lists the host ports of running pods, and restores their packet rules after a firewall has flushed them.
//!
//! kube-proxy and flannel rewrite their rules by themselves. The plug-in `portmap` runs only when a pod starts, so
//! Muster repeats that call. The pod keeps running.

use std::net::IpAddr;
use std::path::Path;

use anyhow::Context;
use muster_sys::edge::exec::BoundedError;
use muster_sys::edge::fs;
use serde_json::Value;

use super::pod_network::{Attachment, Plugins, list_attachments};
use super::pod_processes::BUNDLES;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    pub pod: String,
    /// In lower case.
    pub protocol: String,
    /// `None` for all addresses of the machine.
    pub address: Option<IpAddr>,
    pub port: u64,
}

/// What is needed to call `portmap` for one running pod.
struct Mapping {
    attachment: Attachment,
    request: Value,
    /// The `PATH` that the plug-in gets.
    search_path: String,
}

impl Mapping {
    fn pod(&self) -> &str {
        self.attachment.find_argument("K8S_POD_NAME").unwrap_or_default()
    }

    async fn call(&self, command: &str, plugins: &mut Plugins) -> anyhow::Result<()> {
        plugins.search_path.clone_from(&self.search_path);
        plugins.call(command, &self.attachment, &self.request).await
    }

    /// Whether `portmap` itself reports missing rules. Other failures do not count, such as the signal that it
    /// gets when Muster's service stops. CNI before 0.4.0 has no `CHECK`.
    async fn is_flushed(&self, plugins: &mut Plugins) -> bool {
        let cni_version = self.request["cniVersion"].as_str().unwrap_or_default();
        if cni_version < "0.4" {
            return false;
        }
        let Err(error) = self.call("CHECK", plugins).await else { return false };
        matches!(error.downcast_ref(), Some(BoundedError::Status { status, .. }) if status.code().is_some())
    }

    async fn restore(&self, root: &Path, plugins: &mut Plugins) -> anyhow::Result<()> {
        let added = self.call("ADD", plugins).await;
        // If the sandbox stopped meanwhile, containerd may already have deleted its rules. Delete the new ones,
        // too, or they would shadow those of the next pod.
        let has_stopped = find_search_path(root, &self.attachment).is_none();
        if has_stopped {
            return self.call("DEL", plugins).await;
        }
        added?;
        self.call("CHECK", plugins).await
    }
}

/// containerd's `PATH`, as the shim of this sandbox has it, so that the plug-in uses the same iptables as before.
/// `None` unless the sandbox runs.
fn find_search_path(root: &Path, attachment: &Attachment) -> Option<String> {
    let read = |path: String| {
        let bytes = fs::known_bytes(&root.join(path))
            .assume_absent("the pod then counts as stopped, and gets no rules")?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    };
    let pause_pid = read(format!("{BUNDLES}/{}/init.pid", attachment.container_id))?;
    let status = read(format!("proc/{}/status", pause_pid.trim()))?;
    let shim_pid = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    let environment = read(format!("proc/{}/environ", shim_pid.trim()))?;

    environment.split('\0').find_map(|variable| variable.strip_prefix("PATH=")).map(str::to_owned)
}

fn list_ports(request: &Value) -> &[Value] {
    request["runtimeConfig"]["portMappings"].as_array().map_or(&[], Vec::as_slice)
}

fn list_mappings(root: &Path) -> Vec<Mapping> {
    let mut mappings = Vec::new();
    for attachment in list_attachments(root) {
        for request in attachment.build_requests().unwrap_or_default() {
            if request["type"] == "portmap"
                && !list_ports(&request).is_empty()
                && let Some(search_path) = find_search_path(root, &attachment)
            {
                mappings.push(Mapping { attachment, request, search_path });
                break;
            }
        }
    }
    mappings
}

pub fn list_host_ports(root: &Path) -> Vec<HostPort> {
    let mut ports = Vec::new();
    for mapping in list_mappings(root) {
        for port in list_ports(&mapping.request) {
            let address = port["HostIP"].as_str().and_then(|address| address.parse::<IpAddr>().ok());
            ports.push(HostPort {
                pod: mapping.pod().to_owned(),
                protocol: port["Protocol"].as_str().unwrap_or_default().to_lowercase(),
                address: address.filter(|address| !address.is_unspecified()),
                port: port["HostPort"].as_u64().unwrap_or_default(),
            });
        }
    }
    ports
}

/// Whether the host port rules were flushed. Each call checks one pod, chosen by the counter `turn`, because a
/// check runs iptables many times and a flush hits all pods.
pub async fn is_flushed(root: &Path, data_dir: &Path, turn: usize) -> bool {
    let mappings = list_mappings(root);
    if mappings.is_empty() {
        return false;
    }
    mappings[turn % mappings.len()].is_flushed(&mut Plugins::new(root, data_dir)).await
}

/// Restores the flushed rules of every pod. It continues after a failure, and returns the first error.
pub async fn restore_all(root: &Path, data_dir: &Path) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    let mut plugins = Plugins::new(root, data_dir);
    for mapping in list_mappings(root) {
        if mapping.is_flushed(&mut plugins).await {
            let restored = mapping.restore(root, &mut plugins).await;
            let failure =
                format!("the pod {} has lost its host ports. To restore them, delete it", mapping.pod());
            outcome = outcome.and(restored.context(failure));
        }
    }
    outcome
}

#[cfg(test)]
mod tests;
