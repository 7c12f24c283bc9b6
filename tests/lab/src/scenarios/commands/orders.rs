//! Orders and their receipts.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::{role, voters};
use crate::scenarios::install::packages::pid;
use crate::scenarios::secrets::token::has_restarted;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "orders-power-off",
        "a server powers off while the quorum needs it: it keeps trying, and leaves when a spare votes",
        power_off,
    )
    .long(),
    Scenario::new(
        "orders-power-off-token",
        "a server powers off right after a change of the token: its Muster does not restart, and it leaves",
        power_off_with_new_token,
    )
    .long(),
    Scenario::new(
        "orders-power-off-restart",
        "a server powers off at the moment when its Muster restarts, and still leaves",
        power_off_during_restart,
    )
    .long(),
    Scenario::new(
        "orders-receipts",
        "leave, reboot and remove print a receipt that names the blocker or the result",
        receipts,
    )
    .long(),
    Scenario::new(
        "orders-founding",
        "founding annul, founding open and retry wait for their result, and print a receipt",
        allow_founding,
    )
    .long(),
];

/// Longer than a command with a person at the keyboard puts up with a refusal.
const REFUSED_FOR: Duration = Duration::from_secs(18);

fn power_off(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let spare = lab.hosts.iter().find(|host| role(host) == "agent").context("the cluster has no spare")?;
    let config = spare.k3s_config().context("the spare has no configuration")?;
    let mut servers = Vec::from_iter(lab.hosts.iter().filter(|host| role(host) == "server").cloned());
    // The spare has joined through the server that dies.
    servers.sort_by_key(|host| config.contains(&format!("//{}:", host.address())));
    let [staying, leaving, absent] = &servers[..] else { bail!("the cluster has {} servers", servers.len()) };

    leaving.shell("systemctl enable --now muster-leave.service")?;
    spare.shell("systemctl stop muster")?;
    // The pause must hold neither the dead server's removal nor the successor.
    staying.shell("muster pause --for 1h")?;
    absent.power_cut()?;
    // It knows no other server, like an agent that has only just joined.
    spare.shell(
        "rm /var/lib/rancher/k3s/agent/etc/*load-balancer.json && systemctl kill --signal KILL --kill-who main k3s-agent",
    )?;
    ctx.until("the absent server is missed", 60, || {
        Ok((read_peer(leaving, absent)?["live"] == false).then_some(()))
    })?;

    leaving.shell("systemctl poweroff")?;
    let began = Instant::now();
    ctx.until("the server keeps trying", 60, || {
        ensure!(leaving.running().is_some(), "{} went down as a voter", leaving.name);
        let waits = read_peer(staying, leaving)?["receipts"][0]["state"] == "waiting";
        Ok((waits && began.elapsed() >= REFUSED_FOR).then_some(()))
    })?;
    ctx.fact("receipt", read_peer(staying, leaving)?["receipts"][0].to_string());

    spare.shell("systemctl start muster")?;
    let is_replaced = |names: &[String]| {
        names.len() == 2 && !names.contains(&absent.name) && !names.contains(&leaving.name)
    };
    voters(
        ctx,
        std::slice::from_ref(staying),
        &is_replaced,
        "the spare votes, and the server has left",
        180,
    )?;
    ctx.until("it is off", 120, || Ok(leaving.running().is_none().then_some(())))?;
    staying.shell("kubectl get nodes").map(drop)
}

fn power_off_with_new_token(ctx: &mut Context) -> Result<()> {
    const HOLD_START: &str =
        "[Service]\nExecStartPre=/bin/sh -c 'until test -e /root/go; do sleep 1; done'\n";

    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let spare = lab.hosts.iter().find(|host| role(host) == "agent").context("the cluster has no spare")?;
    let mut servers = Vec::from_iter(lab.hosts.iter().filter(|host| role(host) == "server").cloned());
    // Muster restarts for a new token in the order of the identities.
    servers.sort_by_cached_key(|host| read_peer(spare, host).ok().map(|peer| peer["id"].to_string()));
    let [leaving, next, _] = &servers[..] else { bail!("the cluster has {} servers", servers.len()) };

    spare.write("/etc/systemd/system/k3s.service.d/hold.conf", HOLD_START)?;
    leaving.shell("systemctl enable --now muster-leave.service")?;

    leaving.shell("muster token rotate --keep-passwords >/dev/null && systemctl poweroff")?;
    ctx.until("the next server restarts Muster", 90, || Ok(has_restarted(next).then_some(())))?;
    ensure!(pid(leaving, "muster")? != "0", "Muster has stopped on the server that must still leave");
    ensure!(!has_restarted(leaving), "a restart has interrupted the hand-over");

    spare.write("/root/go", "")?;
    let is_replaced = |names: &[String]| names.len() == 3 && !names.contains(&leaving.name);
    voters(ctx, std::slice::from_ref(next), &is_replaced, "the spare votes, and the server has left", 120)?;
    ctx.until("it is off", 60, || Ok(leaving.running().is_none().then_some(())))
}

fn power_off_during_restart(ctx: &mut Context) -> Result<()> {
    const AT_RESTART: &str =
        "journalctl -fu muster | { grep -q 'the service restarts' && systemctl poweroff; }";

    let lab = ctx.cluster().servers(3).agents(1).default_waits().up()?;
    let servers = Vec::from_iter(lab.hosts.iter().filter(|host| role(host) == "server").cloned());
    let (leaving, staying) = servers.split_first().context("the cluster has no server")?;

    leaving.shell("systemctl enable --now muster-leave.service")?;
    leaving.shell(&format!("systemd-run sh -c \"{AT_RESTART}\""))?;
    staying[0].shell("muster token rotate --keep-passwords >/dev/null")?;

    let is_replaced = |names: &[String]| names.len() == 3 && !names.contains(&leaving.name);
    voters(ctx, staying, &is_replaced, "the spare votes, and the server has left", 150)?;
    ctx.until("it is off", 60, || Ok(leaving.running().is_none().then_some(())))?;

    let log = leaving.journal(Some("muster-leave"), &[])?;
    ensure!(log.contains("this machine has left the cluster"), "{log}");
    Ok(())
}

/// The entry of `peer` in the status of `host`.
fn read_peer(host: &Host, peer: &Host) -> Result<Value> {
    let status: Value = serde_json::from_str(&host.shell("cat /run/muster/status.json")?)?;
    let mut peers = status["peers"].as_array().into_iter().flatten();
    peers.find(|entry| entry["name"] == *peer.name).cloned().context("the status lacks the peer")
}

/// Runs a command that must print one receipt and nothing else, and succeed only if that is done.
pub(crate) fn give_order(ctx: &mut Context, host: &Host, command: &str) -> Result<Value> {
    let output =
        host.inside(&["sh", "-c", &format!("muster --output json {command} --yes")], ctx.limit(180))?;
    let said = format!("{}{}", output.stderr, output.stdout);
    let receipt: Value =
        serde_json::from_str(&output.stdout).with_context(|| format!("{command}: {said}"))?;

    ensure!(output.success() == (receipt["state"] == "done"), "{command}: {said}");
    ctx.fact(command, said);
    Ok(receipt)
}

fn receipts(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).agents(1).up()?;
    let find = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).context("a role is missing");
    let server = find("server")?;
    let agent = find("agent")?;

    let removal = give_order(ctx, server, &format!("remove {}", agent.name))?;
    ensure!(removal["state"] == "done", "{removal}");
    ctx.until("its Node is gone", 20, || {
        Ok((!server.shell("kubectl get nodes -o name")?.contains(&agent.name)).then_some(()))
    })?;

    let last = give_order(ctx, server, "leave --wait")?;
    ensure!(last["state"] == "waiting" && last["blocker"]["hazard"] == "needed", "{last}");
    server.shell("muster leave --cancel")?;
    server.shell(&format!("muster remove {} --cancel", agent.name))?;
    ctx.until("the agent may return", 20, || Ok(agent.shell("muster leave --cancel").ok()))?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;

    server.shell("muster pause --for 1h")?;
    let paused =
        server.shell(&format!("timeout 8 muster reboot {} --yes --wait 2>&1 || true", agent.name))?;
    ensure!(paused.contains("paused: muster pause ran on"), "{paused}");
    ctx.fact("reboot in a pause", paused);
    server.shell("muster reboot --cancel && muster resume")?;

    let left = give_order(ctx, agent, "leave --wait --reason workshop")?;
    ensure!(left["state"] == "done" && agent.shell("systemctl is-active k3s-agent").is_err(), "{left}");
    Ok(())
}

fn allow_founding(ctx: &mut Context) -> Result<()> {
    const NEVER: &str = "/etc/muster/conf.d/71-never.toml";
    let lab =
        ctx.cluster().file("/etc/muster/conf.d/70-expired.toml", "founding-until = '2020-01-01'\n").off()?;
    let host = &lab.hosts[0];
    // No cluster is created from this era, so the annulment has nothing to protect.
    host.write(NEVER, "founding = 'never'\n")?;
    lab.start(&lab.hosts)?;
    ctx.until("Muster looks for a cluster", 60, || Ok(host.shell("muster why | grep ': seeking'").ok()))?;

    let annulled = give_order(ctx, host, "founding annul --wait")?;
    ensure!(annulled["id"]["kind"] == "annul" && annulled["state"] == "done", "{annulled}");

    // The annulment has also allowed a new cluster until the next boot.
    host.shell(&format!("rm {NEVER} /run/muster/open-founding.json && systemctl restart muster"))?;
    ctx.says(host, "founding-closed", 60)?;
    let opened = give_order(ctx, host, "founding open --wait")?;
    ensure!(opened["id"]["kind"] == "open" && opened["state"] == "done", "{opened}");
    host.shell("kubectl get nodes")?;

    let retried: Value = serde_json::from_str(&host.shell("muster retry --output json")?)?;
    ensure!(retried["id"]["kind"] == "retry" && retried["state"] == "done", "{retried}");
    Ok(())
}
