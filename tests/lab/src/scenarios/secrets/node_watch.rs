//! How Muster reads the Kubernetes API: through its watch of the Nodes, and with a user's bearer token.

use anyhow::{Result, ensure};
use muster_core::types::labels::APPLIED;
use serde_json::{Value, json};

use super::api_client::Client;
use crate::audit;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "node-watch",
        "one watch shows a new Node to Muster, also after it has hung; the server's own Node is never taken for absent",
        follow_nodes,
    ),
    Scenario::new(
        "kubeconfig-token",
        "a ServiceAccount's token in one of several kubeconfigs reads the status, and has no other rights",
        read_with_token,
    )
    .real_only("it needs service accounts"),
];

/// Longer than a watch may last.
const HANG_SECONDS: u64 = 15;

/// Muster gives every Node an annotation, so that shows that it has seen the Node.
fn add_node(ctx: &Context, server: &Host, name: &str) -> Result<()> {
    let admin = Client::of_administrator(server);
    let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": name } });
    ctx.until("the API takes a Node", 60, || Ok(admin.expect(201, "POST", "api/v1/nodes", &node).ok()))?;

    ctx.until(&format!("Muster has seen {name}"), 30, || {
        let stored = admin.expect(200, "GET", &format!("api/v1/nodes/{name}"), &Value::Null)?;
        Ok(stored.contains(APPLIED).then_some(()))
    })
}

fn count_watches(lab: &Lab) -> usize {
    audit::read(lab).iter().filter(|event| event.is_musters_watch()).count()
}

fn follow_nodes(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).default_waits().up()?;
    let server = &lab.hosts[0];
    let read_uid = || -> Result<Value> {
        let node: Value =
            serde_json::from_str(&server.shell(&format!("kubectl get node {} -o json", server.name))?)?;
        Ok(node["metadata"]["uid"].clone())
    };
    let own_uid = read_uid()?;
    ctx.until("Muster watches the Nodes", 40, || Ok((count_watches(&lab) > 0).then_some(())))?;

    // A watch lasts 10 s. If it broke, the sensors would begin a new one every 5 s.
    let before = count_watches(&lab);
    ctx.throughout(30, || Ok(()))?;
    let watches = count_watches(&lab) - before;
    ctx.fact("watches_in_30_seconds", watches);
    ensure!((2..=4).contains(&watches), "Muster began {watches} watches in 30 s");
    add_node(ctx, server, "first")?;

    // The connection of a stopped process stays open, and nothing arrives on it.
    server.shell("systemctl kill --kill-whom=main --signal=STOP k3s")?;
    ctx.throughout(HANG_SECONDS, || Ok(()))?;
    server.shell("systemctl kill --kill-whom=main --signal=CONT k3s")?;
    add_node(ctx, server, "second")?;

    ensure!(read_uid()? == own_uid, "the server has a new Node");
    let events = audit::read(&lab);
    for name in [server.name.as_str(), "first", "second"] {
        ensure!(!events.iter().any(|event| event.is_musters_deletion_of(name)), "Muster has deleted {name}");
    }
    server.shell("kubectl delete node first && kubectl delete node second")?;
    ctx.formed(&lab, &lab.hosts, 1, 90).map(drop)
}

fn read_with_token(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).default_waits().up()?;
    let server = &lab.hosts[0];
    server.shell(
        "set -e; umask 077
         kubectl -n kube-system create serviceaccount reader
         kubectl -n kube-system create role muster-reader --verb=get --resource=configmaps --resource-name=muster-status
         kubectl -n kube-system create rolebinding reader --role=muster-reader --serviceaccount=kube-system:reader
         kubectl -n kube-system create token reader >/root/reader.token",
    )?;
    let cluster = json!({
        "server": "https://127.0.0.1:6443", "certificate-authority": "/var/lib/rancher/k3s/server/tls/server-ca.crt",
    });
    let clusters = json!({ "clusters": [{ "name": "lab", "cluster": cluster }] });
    let users = json!({
        "users": [{ "name": "reader", "user": { "tokenFile": "reader.token" } }],
        "contexts": [{ "name": "reader", "context": { "cluster": "lab", "user": "reader" } }],
    });
    server.write("/root/clusters.yaml", clusters.to_string())?;
    server.write("/root/users.yaml", users.to_string())?;
    let as_reader = |command: &str| {
        let files = "/root/clusters.yaml:/root/missing.yaml:/root/users.yaml";
        server.exits_with(&[0, 1, 3, 4], &format!("KUBECONFIG={files} muster {command} --context reader"))
    };

    ctx.until("the token reads the status", 60, || {
        let status: Value = serde_json::from_str(&as_reader("status -o json")?.stdout).unwrap_or_default();
        Ok((status["node"]["name"] == server.name).then_some(()))
    })?;

    let refusal = as_reader("log")?.stderr;
    ensure!(refusal.contains("403") && refusal.contains("kube-system:reader"), "{refusal}");
    ensure!(!refusal.contains(server.shell("cat /root/reader.token")?.trim()), "the error has the token");
    Ok(())
}
