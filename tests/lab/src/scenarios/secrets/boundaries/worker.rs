//! The rows of a worker, and of a machine with the cluster token.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{CANARY, REMOVALS, SECRETS, Site, fetch_kubeconfig};
use crate::host::Host;
use crate::scenarios::Context;
use crate::scenarios::secrets::api_client::Client;
use crate::{bucket, conf};

const KEPT_FILES: &str =
    "/etc/muster /etc/rancher /var/lib/muster /run/muster /run/invitation /var/lib/rancher/k3s/server";

/// It has joined with the worker token.
pub(super) fn check(_: &mut Context, site: &Site) -> Result<()> {
    let Site { server, worker, .. } = site;
    check_disk(server, worker)?;
    check_supervisor(server, worker)?;
    check_etcd(server, worker)?;
    check_api(server, worker)?;
    worker.refuses(&fetch_kubeconfig(server, conf::TOKEN_FILE))?;
    worker.refuses("muster backup verify latest").map(drop)
}

/// This is also the control for the worker's last two commands.
pub(super) fn check_spare(_: &mut Context, site: &Site) -> Result<()> {
    let Site { server, spare, .. } = site;
    spare.shell(&format!("{} >/root/admin.yaml", fetch_kubeconfig(server, conf::TOKEN_FILE)))?;
    ensure!(super::has_rights(spare, server, "admin.yaml")?, "a spare's kubeconfig has no rights");
    spare.shell("muster backup verify latest").map(drop)
}

fn check_api(server: &Host, worker: &Host) -> Result<()> {
    let administrator = Client::of_administrator(server);
    let node = format!("api/v1/nodes/{}/status?dryRun=All", server.name);
    let order = json!({ "metadata": { "annotations": { "muster.internal/reboot": "an-earlier-boot" } } });
    let label = json!({ "metadata": { "labels": { "tier": "gold" } } });

    for (method, path, body) in [("GET", SECRETS, &Value::Null), ("PATCH", &node, &order)] {
        administrator.expect(200, method, path, body)?;
        for name in ["kubelet", "k3s-controller", "kube-proxy"] {
            Client::of_agent(worker, name).expect(403, method, path, body)?;
        }
    }
    let controller = Client::of_agent(worker, "k3s-controller");
    controller.expect(403, "PATCH", REMOVALS, &label)?;

    // flannel sends a node's pod traffic to this address.
    let redirect =
        json!({ "metadata": { "annotations": { "flannel.alpha.coreos.com/public-ip": worker.address() } } });
    controller.expect(200, "PATCH", &node, &redirect).map(drop)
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
        ("the key of the bucket", bucket::SECRET.to_owned()),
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
