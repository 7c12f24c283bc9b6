//! The row of a user without root on a server.

use anyhow::{Result, ensure};

use super::{Site, read_token};
use crate::host::Host;
use crate::scenarios::Context;

const AS_NOBODY: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";

pub(super) fn check(ctx: &mut Context, site: &Site) -> Result<()> {
    let server = &site.server;
    for line in ["muster status", "curl -fsS 127.0.0.1:7847/metrics", "curl -fsS 127.0.0.1:7847/"] {
        let shown = server.shell(&format!("{AS_NOBODY} {line}"))?;
        ensure!(shown.contains("muster_") || shown.contains(&server.name), "{line} shows {shown}");
    }
    let ask_metadata = format!("curl -fsS {}/user-data", site.metadata.url);
    // curl's exit code if it cannot connect.
    server.exits_with(&[7], &format!("{AS_NOBODY} {ask_metadata}"))?;
    ensure!(
        server.shell(&ask_metadata)?.trim() == read_token(server)?,
        "the metadata service does not answer root"
    );

    for line in [
        "head -c1 /etc/muster/token",
        "head -c1 /etc/rancher/k3s/muster-server-token",
        "head -c1 /etc/rancher/k3s/k3s.yaml",
        "head -c1 /var/lib/muster/ledger.json",
        "head -c1 /var/lib/muster/decisions.jsonl",
        "ls /var/lib/muster/backups",
        "touch /etc/muster/conf.d/99-empty.toml",
        "touch /etc/muster/muster.toml",
    ] {
        let said = server.exits_with(&[1, 2], &format!("{AS_NOBODY} {line}"))?.stderr;
        ensure!(said.contains("Permission denied"), "{line} fails for another reason: {said}");
        server.shell(line)?;
    }
    for line in ["muster token show", "muster kubeconfig"] {
        server.refuses(&format!("{AS_NOBODY} {line}"))?;
        server.shell(line)?;
    }
    // Root has added this file when the cluster was set up.
    let said = server.refuses(&format!("{AS_NOBODY} muster config put /root/db.json --yes"))?;
    ensure!(said.contains("as root") || said.contains("Permission denied"), "{said}");
    take_gossip_port(ctx, server)
}

fn take_gossip_port(ctx: &Context, server: &Host) -> Result<()> {
    server.shell(
        "set -e; systemctl stop muster
         systemd-run --quiet --unit=listener --uid=65534 socat -u UDP-RECV:7846 /dev/null
         until ss -lun | grep -q :7846; do sleep 0.1; done
         systemctl start --no-block muster",
    )?;
    let reported = ctx.says(server, "gossip-port-taken", 30);
    server.shell("systemctl stop listener")?;
    reported?;
    server.shell("kubectl get nodes")?;
    ctx.says(server, "serving", 60).map(drop)
}
