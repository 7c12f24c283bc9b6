//! The memory of Muster on a server: in a new cluster, and once that has many Nodes and pods. The cluster has one
//! server, which therefore also heals and runs every sensor.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use muster_core::types::labels::APPLIED;
use serde_json::{Value, json};

use super::commands::start_workers;
use super::group::api::Api;
use super::measure::{SETTLE, agents, pause, read_memory};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Context;

const IDLE_LIMIT_BYTES: u64 = 30_000_000;
const LARGE_LIMIT_BYTES: u64 = 60_000_000;
/// Long enough for each sensor of the Nodes and pods to read the whole cluster twice.
const OBSERVATION: Duration = Duration::from_secs(130);

#[derive(Debug, Args)]
pub struct Options {
    /// The workers. Each has a Node, and polls the server from the lab's own process.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(1..=5_000))]
    nodes: u16,
    /// The pods, spread evenly. Each Node's first one is in kube-system.
    #[arg(long, default_value_t = 10_000)]
    pods: u32,
}

/// Records `VmRSS` of the new cluster, and `VmRSS` and `VmHWM` of the large one.
///
/// # Errors
/// The cluster does not form, or Muster does not read all Nodes.
pub fn measure(ctx: &mut Context, options: &Options) -> Result<()> {
    let lab = ctx.cluster().servers(1).default_waits().unwatched().up()?;
    let server = &lab.hosts[0];
    let muster = find_muster(&lab)?;
    pause("the cluster settles", SETTLE)?;
    ctx.fact("idle_bytes", read_memory(muster, "VmRSS").context("Muster has ended")?);

    let api = Api::new(lab.net(), server)?;
    fill(&api, server, options)?;
    let _workers = start_workers(ctx, &lab, options.nodes)?;
    // Muster gives each Node this annotation, so it has then read them all.
    let unread = format!("api/v1/nodes?fieldSelector=metadata.name%3D{}", name_last_node(options.nodes));
    ctx.until_every(Duration::from_secs(5), "Muster has updated the last Node", 300, || {
        let last = api.list_at(server, &unread).unwrap_or_default().pop();
        Ok(last.filter(|node| node["metadata"]["annotations"][APPLIED].is_string()))
    })?;
    pause("the large cluster is watched", OBSERVATION)?;

    ensure!(find_muster(&lab)? == muster, "Muster has restarted");
    ctx.fact("large_bytes", read_memory(muster, "VmRSS").context("Muster has ended")?);
    ctx.fact("peak_bytes", read_memory(muster, "VmHWM").context("Muster has ended")?);
    ctx.fact("nodes", options.nodes);
    ctx.fact("pods", options.pods);
    Ok(())
}

fn find_muster(lab: &Lab) -> Result<i32> {
    agents(lab)?.pop().context("the lab has no host")
}

fn name_last_node(nodes: u16) -> String {
    (0..nodes).map(|number| format!("worker{number}")).max().unwrap_or_default()
}

fn fill(api: &Api, server: &Host, options: &Options) -> Result<()> {
    let nodes = u32::from(options.nodes);
    for number in 0..nodes {
        api.create(server, "api/v1/nodes", &build_node(number))?;
    }
    for number in 0..options.pods {
        let namespace = if number < nodes { "kube-system" } else { "default" };
        api.create(
            server,
            &format!("api/v1/namespaces/{namespace}/pods"),
            &build_pod(number, number % nodes),
        )?;
    }
    Ok(())
}

/// A Node with the labels, annotations and images that a worker of k3s has.
fn build_node(number: u32) -> Value {
    let name = format!("worker{number}");
    let address = format!("10.78.{}.{}", number / 250, number % 250 + 1);
    let labels = json!({
        "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
        "beta.kubernetes.io/os": "linux", "beta.kubernetes.io/arch": "amd64",
        "beta.kubernetes.io/instance-type": "k3s", "node.kubernetes.io/instance-type": "k3s",
        "topology.kubernetes.io/zone": "eu-west-1a",
    });
    let arguments = json!([
        "agent",
        "--server",
        "https://10.77.0.1:6443",
        "--token-file",
        "/var/lib/muster/k3s-agent-token",
        "--node-name",
        name,
        "--node-ip",
        address,
        "--kubelet-arg",
        "max-pods=110",
    ]);
    let annotations = json!({
        "k3s.io/node-args": arguments.to_string(), "k3s.io/node-env": "{}", "k3s.io/hostname": name,
        "k3s.io/internal-ip": address, "k3s.io/node-config-hash": "A".repeat(56),
        "flannel.alpha.coreos.com/backend-type": "vxlan", "muster.internal/instance": format!("aws i-{number:017}"),
    });
    let image = |index: u32| json!({ "names": [format!("example.com/app{index}@sha256:{index:064}")], "sizeBytes": 1 });
    let status = json!({
        "conditions": [{ "type": "Ready", "status": "True", "reason": "KubeletReady" }],
        "addresses": [{ "type": "InternalIP", "address": address }, { "type": "Hostname", "address": name }],
        "images": Vec::from_iter((0..30).map(image)),
    });
    json!({ "metadata": { "name": name, "labels": labels, "annotations": annotations }, "status": status })
}

/// It tolerates everything, so that a real k3s keeps it although its Node has no kubelet.
fn build_pod(number: u32, node: u32) -> Value {
    let variable = |index: u32| json!({ "name": format!("SETTING_{index}"), "value": "x".repeat(30) });
    let container = json!({
        "name": "app", "image": "example.com/app:1", "env": Vec::from_iter((0..10).map(variable)),
        "resources": { "requests": { "cpu": "100m", "memory": "128Mi" } },
    });
    json!({
        "metadata": { "name": format!("app-{number}"), "labels": { "app": format!("app{}", number % 100) } },
        "spec": {
            "nodeName": format!("worker{node}"), "containers": [container],
            "tolerations": [{ "operator": "Exists" }],
        },
    })
}

pub fn render(result: &Value) -> String {
    let line = |what: &str, key: &str, limit: u64| {
        let bytes = result[key].as_u64().unwrap_or_default();
        let verdict = if bytes < limit { "below" } else { "OVER" };
        format!("{what}: {:.1} MB, {verdict} {} MB\n", bytes as f64 / 1e6, limit / 1_000_000)
    };
    let large = format!("with {} Nodes and {} pods", result["nodes"], result["pods"]);

    line("idle", "idle_bytes", IDLE_LIMIT_BYTES)
        + &line(&large, "large_bytes", LARGE_LIMIT_BYTES)
        + &line("at its peak", "peak_bytes", LARGE_LIMIT_BYTES)
}
