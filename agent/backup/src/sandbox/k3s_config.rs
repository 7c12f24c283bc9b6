//! The configuration of the k3s in the sandbox.

use std::path::Path;

use muster_core::config::Settings;
use serde_json::{Value, json};

use super::flags::SandboxFlags;
use super::limits;
use super::unit::addresses;
use crate::rehearsal::Rehearsal;

/// The configuration file of the k3s in the sandbox.
pub(super) fn config(
    settings: &Settings,
    sandbox: &Path,
    flags: &SandboxFlags,
    rehearsal: Option<&Rehearsal>,
    snapshot_bytes: u64,
) -> String {
    let mut keys = api_server_keys(settings, sandbox);
    if let Some(rehearsal) = rehearsal {
        apply_rehearsal(&mut keys, rehearsal);
    }
    flags.add_to(&mut keys);
    let etcd_arguments = rehearsal.and_then(|rehearsal| rehearsal.arguments.get("etcd-arg")).cloned();
    keys["etcd-arg"] = json!(limits::add_quota(etcd_arguments.unwrap_or_default(), snapshot_bytes));
    // JSON is valid YAML.
    format!("{keys}\n")
}

/// The keys for an API server over etcd, without any component that acts on the objects.
fn api_server_keys(settings: &Settings, sandbox: &Path) -> Value {
    let at = |name: &str| sandbox.join(name).display().to_string();
    let ips: Vec<&str> = addresses(&settings.k3s.cluster_cidr).map(|address| address.ip).collect();
    let mut keys = json!({
        "data-dir": at("k3s"),
        "token-file": at("token"),
        "agent-token-file": at("agent-token"),
        "write-kubeconfig": at("kubeconfig"),
        "node-name": "drill",
        "node-ip": ips.join(","),
        "cluster-cidr": settings.k3s.cluster_cidr,
        "service-cidr": settings.k3s.service_cidr,
        "flannel-backend": "none",
        "disable": ["coredns", "servicelb", "traefik", "local-storage", "metrics-server"],
    });
    for switch in [
        "cluster-init",
        "disable-agent",
        "disable-controller-manager",
        "disable-scheduler",
        "disable-cloud-controller",
        "disable-kube-proxy",
        "disable-network-policy",
        "disable-helm-controller",
        "etcd-disable-snapshots",
    ] {
        keys[switch] = Value::Bool(true);
    }
    keys
}

/// Adds the arguments that the rehearsal tries, and enables the components that read them.
fn apply_rehearsal(keys: &mut Value, rehearsal: &Rehearsal) {
    for (flag, values) in &rehearsal.arguments {
        let takes_list = flag.ends_with("-arg");
        keys[flag] = if takes_list { json!(values) } else { json!(values.last()) };
        // A component runs only if it has arguments to try.
        match flag.as_str() {
            "kube-controller-manager-arg" => keys["disable-controller-manager"] = Value::Bool(false),
            "kube-scheduler-arg" => keys["disable-scheduler"] = Value::Bool(false),
            _ => {}
        }
    }
    if rehearsal.is_kubelet_rehearsal() {
        keys["disable-agent"] = Value::Bool(false);
        // The native snapshotter works on every file system, and no container runs here.
        keys["snapshotter"] = json!("native");
        // With the backend "none", containerd would write to the read-only /etc/cni. Flannel itself never starts,
        // because it waits for a Node.
        keys["flannel-backend"] = json!("host-gw");
    }
}
