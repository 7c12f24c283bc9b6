//! The rows of a worker and of a pod in `docs/security.md`. Each refusal has a control that succeeds.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::api_client::Client;
use crate::host::Host;
use crate::scenarios::settings::revisions::{config, invite_host};
use crate::scenarios::{Context, Scenario};
use crate::setup::images::TEST_IMAGE;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "worker-limits",
        "a worker has no secret of the servers on its disk, and its credentials open neither k3s's keys, etcd nor Secrets",
        check_worker,
    )
    .long(),
    Scenario::new(
        "pod-limits",
        "a pod reads neither the token nor Muster's objects, unless it mounts the host's files",
        check_pod,
    )
    .long()
    .real_only("the stand-in runs no pods"),
];

const CANARY: &str = "only-for-the-servers";
const KEPT_FILES: &str =
    "/etc/muster /etc/rancher /var/lib/muster /run/muster /run/invitation /var/lib/rancher/k3s/server";

fn check_worker(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": { "name": "db", "namespace": "default" }, "stringData": { "password": CANARY },
    });
    server.write("/root/db.json", secret.to_string())?;
    config(ctx, &server, "manifest_seconds", "put /root/db.json", true)?;
    let worker = invite_host(ctx, &mut lab, "--worker")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    server.shell("muster backup now")?;

    check_disk(&server, &worker)?;
    check_supervisor(&server, &worker)?;
    check_etcd(&server, &worker)?;

    let secrets = "api/v1/namespaces/kube-system/secrets";
    Client::of_administrator(&server).expect(200, "GET", secrets, &Value::Null)?;
    for name in ["kubelet", "k3s-controller", "kube-proxy"] {
        Client::of_agent(&worker, name).expect(403, "GET", secrets, &Value::Null)?;
    }

    let kubeconfig = format!(
        "muster kubeconfig --server https://{}:6443 --token-file /etc/muster/token",
        server.address()
    );
    server.shell(&format!("{kubeconfig} >/dev/null"))?;
    worker.refuses(&kubeconfig).map(drop)
}

/// The last part of one of k3s's token files.
fn read_password(host: &Host, file: &str) -> Result<String> {
    let text = host.shell(&format!("cat /etc/rancher/k3s/{file}"))?;
    Ok(text.trim().rsplit(':').next().context("an empty token")?.to_owned())
}

fn check_disk(server: &Host, worker: &Host) -> Result<()> {
    let secrets = [
        ("the cluster token", server.shell("muster token show")?.trim().to_owned()),
        ("k3s's password for servers", read_password(server, "muster-server-token")?),
        ("a manifest's Secret", CANARY.to_owned()),
    ];
    for (what, secret) in secrets {
        let find = |host: &Host| {
            host.write_mode("/root/wanted", &secret, 0o600)?;
            host.shell(&format!("grep -rlsF -D skip -f /root/wanted {KEPT_FILES}; true"))
        };
        ensure!(!find(server)?.trim().is_empty(), "the search does not find {what} on the server");
        let found = find(worker)?;
        ensure!(found.trim().is_empty(), "the worker has {what} in {found}");
    }

    let list_backups =
        |host: &Host| host.shell("find /var/lib/muster/backups -type f -size +1k 2>/dev/null; true");
    ensure!(!list_backups(server)?.trim().is_empty(), "the server has no backup");
    ensure!(list_backups(worker)?.trim().is_empty(), "the worker has a backup");
    Ok(())
}

/// A new server gets the keys of the cluster's CAs from this endpoint.
fn check_supervisor(server: &Host, worker: &Host) -> Result<()> {
    let of_agents = read_password(worker, "muster-agent-token")?;
    let of_servers = read_password(server, "muster-server-token")?;
    let cases = [
        (worker, "node", &of_agents, "config", "200"),
        (worker, "node", &of_agents, "server-bootstrap", "403"),
        (worker, "server", &of_agents, "server-bootstrap", "401"),
        (server, "server", &of_servers, "server-bootstrap", "200"),
    ];
    for (host, user, password, path, wanted) in cases {
        host.write_mode("/root/credentials", format!("user = \"{user}:{password}\"\n"), 0o600)?;
        let url = format!("https://{}:6443/v1-k3s/{path}", server.address());
        let status = host.shell(&format!(
            "curl -sk --noproxy '*' -K /root/credentials -o /dev/null -w '%{{http_code}}' {url}"
        ))?;
        ensure!(status.trim() == wanted, "{path} answers {status} to {user} on {}", host.name);
    }
    Ok(())
}

fn check_etcd(server: &Host, worker: &Host) -> Result<()> {
    let connect = |host: &Host, files: &str| {
        let files = format!("/var/lib/rancher/k3s/{files}");
        let url = format!("https://{}:2379/health", server.address());
        host.shell(&format!("curl -sSk --noproxy '*' -m 10 --cert {files}.crt --key {files}.key {url}"))
    };
    connect(server, "server/tls/etcd/client").context("etcd refuses a server's certificate")?;
    for name in ["kubelet", "k3s-controller", "kube-proxy"] {
        ensure!(
            connect(worker, &format!("agent/client-{name}")).is_err(),
            "etcd accepts the {name} certificate"
        );
    }
    Ok(())
}

fn check_pod(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let server = &lab.hosts[0];
    let mount = json!({ "name": "host", "mountPath": "/etc/muster" });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "guest" },
        "spec": {
            "containers": [
                { "name": "plain", "image": TEST_IMAGE },
                { "name": "mounting", "image": TEST_IMAGE, "volumeMounts": [mount] },
            ],
            "volumes": [{ "name": "host", "hostPath": { "path": "/etc/muster" } }],
        },
    });
    server.write("/root/pod.json", pod.to_string())?;
    ctx.until("the pod runs", 60, || {
        Ok(server
            .shell("kubectl apply -f /root/pod.json && kubectl wait pod/guest --for condition=Ready")
            .ok())
    })?;

    let read = |container: &str, path: &str| {
        server.shell(&format!("kubectl exec guest -c {container} -- cat {path}"))
    };
    ensure!(read("mounting", "/etc/muster/token")?.trim() == server.shell("muster token show")?.trim());
    ensure!(read("plain", "/etc/muster/token").is_err(), "a plain container reads the token");

    let token = read("plain", "/var/run/secrets/kubernetes.io/serviceaccount/token")?;
    server.write_mode("/root/pod", format!("Authorization: Bearer {}", token.trim()), 0o600)?;
    let account = Client::of_service_account(server, "/root/pod");
    let administrator = Client::of_administrator(server);
    account.expect(200, "GET", "version", &Value::Null)?;

    let node = format!("api/v1/nodes/{}", server.name);
    let lease = "apis/coordination.k8s.io/v1/namespaces/kube-system/leases/muster";
    let label = json!({ "metadata": { "labels": { "tier": "gold" } } });
    for (method, path, body) in [
        ("GET", "api/v1/namespaces/kube-system/secrets", &Value::Null),
        ("GET", "api/v1/namespaces/kube-system/configmaps", &Value::Null),
        ("PATCH", &node, &label),
        ("PATCH", lease, &label),
    ] {
        account.expect(403, method, path, body)?;
        administrator.expect(200, method, path, body)?;
    }
    Ok(())
}
