//! The record of issued kubeconfigs.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::host::Host;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "kubeconfigs-recorded",
    "kubeconfigs from a server, from the token and from an outage are logged and listed, also after a restore",
    record_all,
)];

/// Each listed user with the way of revocation, sorted.
fn list(host: &Host, command: &str) -> Result<Vec<String>> {
    let listed: Vec<Value> = serde_json::from_str(&host.shell(&format!("{command} --list --output json"))?)?;
    let mut rows = Vec::from_iter(
        listed.iter().map(|one| format!("{} {}", one["user"], one["revocation"]).replace('"', "")),
    );
    rows.sort();
    Ok(rows)
}

fn record_all(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().up()?;
    let server = &lab.hosts[0];
    // With the token on standard input, the command works as on a workstation, and knows only the API.
    let by_token =
        format!("muster token show | muster kubeconfig --server {} --token-file -", server.address());
    let backup: Value = serde_json::from_str(&server.shell("muster backup now --output json")?)?;

    server.shell("muster kubeconfig >/dev/null")?;
    server.shell(&format!("{by_token} --user ci --group deployers >/dev/null"))?;
    server.shell("systemctl stop muster k3s")?;
    server.shell("muster kubeconfig --user contractor --group system:masters --days 3650 >/dev/null")?;
    server.shell("systemctl start --no-block muster k3s")?;

    ctx.until("the log names each user", 60, || {
        let log = server.shell("muster log -v")?;
        Ok(["muster-admin", "deployers", "contractor"].iter().all(|name| log.contains(name)).then_some(()))
    })?;
    let wanted = ["ci delete-bindings", "contractor replace-cas", "muster-admin rotate-token"];
    let await_list =
        |what: &str| ctx.until(what, 60, || Ok(list(server, &by_token).ok().filter(|rows| *rows == wanted)));
    await_list("the API lists all three")?;
    ensure!(list(server, "muster kubeconfig")? == wanted, "the server lists others");

    let backup = backup["id"].as_str().context("the backup has no name")?;
    let restored =
        server.inside(&["muster", "recover", "--from", backup, "--yes", "--wait"], ctx.limit(300))?;
    ensure!(restored.success(), "{}{}", restored.stdout, restored.stderr);
    await_list("the API lists all three after the restore")?;
    ctx.fact("table", &*server.shell("muster kubeconfig --list")?);
    Ok(())
}
