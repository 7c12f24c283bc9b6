//! `muster config` where it matters most: on a cluster that a change has harmed.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::revisions::{MANIFEST, config, invite_host, wait_for};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::{join, run};
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "config-worker",
        "a worker's objection refuses a change, and its failure takes one back; a pause holds one that did not name it",
        await_worker,
    )
    .long(),
    Scenario::new(
        "config-worker-vanishes",
        "a worker loses its power before its turn: the change is done without it, and it applies the change on its return",
        finish_without_worker,
    )
    .long(),
    Scenario::new(
        "config-undo",
        "undo works on parked machines, and a second one without the API",
        undo_late_failures,
    )
    .long(),
    Scenario::new(
        "config-harmful",
        "each key gets a harmful value: it is refused, taken back, or undone by one command",
        set_harmful_values,
    )
    .long(),
];

const HARMFUL: &str = include_str!("../../../../../agent/testdata/harmful-values.txt");
const CAN_WRITE: &str = "kubectl label namespace default --overwrite lab/written=$(date +%s)";

fn await_worker(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let worker = invite_host(ctx, &mut lab, "--worker")?;

    refuse_changes(ctx, &server, &worker)?;
    change_around_a_pause(ctx, &server)?;
    let said =
        config(ctx, &server, "worker_seconds", "set k3s.agent-config.kubelet-arg+ no-such-flag=1", false)?;
    ensure!(said.contains("was taken back. node2"), "{said}");
    wait_for(ctx, &worker, "muster health --ready", 60)?;

    run(&worker, "muster uninstall --yes")?;
    join(ctx, &server, "--worker", &worker)?;
    wait_for(ctx, &server, "muster config diff | grep 'No machine differs'", 90)
}

fn finish_without_worker(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let worker = invite_host(ctx, &mut lab, "--worker")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    config(ctx, &server, "begun_seconds", "set k3s.agent-config.kubelet-arg+ max-pods=77 --no-wait", true)?;
    worker.power_cut()?;
    wait_for(ctx, &server, r#"grep '"number":1,"stage":"done"' /var/lib/muster/revisions.json"#, 240)?;

    worker.start()?;
    wait_for(ctx, &server, "kubectl get node node2 -o json | grep max-pods=77", 180)?;
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn undo_late_failures(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let agent = invite_host(ctx, &mut lab, "")?;

    config(ctx, &server, "flag_seconds", "set k3s.server-config.etcd-snapshot-name late-mistake", true)?;
    change_without_a_person(ctx, &server)?;

    // Both changes fail only now. k3s does not start with the first, and Muster not with the second.
    let check = "[Service]\nExecStartPre=/bin/sh -c '! grep -q late-mistake /etc/rancher/k3s/config.yaml'\n";
    server.write("/etc/systemd/system/k3s.service.d/50-scenario.conf", check)?;
    server.shell("systemctl daemon-reload && systemctl restart --no-block k3s")?;
    for host in &lab.hosts {
        host.write("/etc/muster/conf.d/70-reboots.toml", "host.reboots = 'in-turn'\n")?;
        host.shell("systemctl restart muster")?;
        ctx.says(host, "configuration-refused", 30)?;
    }

    config(ctx, &server, "parked_seconds", "undo --no-wait", true)?;
    wait_for(ctx, &agent, "muster config get healing.mode | grep -x auto", 60)?;
    ensure!(server.shell(CAN_WRITE).is_err(), "the API is up, so the second undo proves nothing");
    config(ctx, &server, "without_api_seconds", "undo", true)?;
    server.shell(CAN_WRITE)?;

    let said = config(ctx, &server, "nothing_seconds", "undo", false)?;
    ensure!(said.contains("no change to undo"), "{said}");
    ctx.fact("history", server.shell("muster config history; muster log | grep undid")?);
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn refuse_changes(ctx: &mut Context, server: &Host, worker: &Host) -> Result<()> {
    let said = config(
        ctx,
        server,
        "address_seconds",
        &format!("set api.floating-address {}", worker.address()),
        false,
    )?;
    ensure!(said.contains("node2 objects") && said.contains("own address"), "{said}");
    Ok(())
}

fn change_around_a_pause(ctx: &mut Context, server: &Host) -> Result<()> {
    const PLACED: &str = "/var/lib/rancher/k3s/server/manifests/app.yaml";
    server.write("/root/app.yaml", MANIFEST)?;

    // The command is stopped after its preview, so that the pause comes before the change begins.
    server.write(
        "/root/put",
        "muster config put /root/app.yaml --yes >/root/said 2>&1 &\n\
         until grep -q 'checks the change' /root/said; do sleep 0.05; done\n\
         kill -STOP $!; muster pause; kill -CONT $!; wait $!; echo exit $? >>/root/said\n",
    )?;
    server.shell("systemd-run --quiet sh /root/put")?;
    wait_for(ctx, server, "grep 'the cluster is paused' /root/said", 120)?;
    server.shell(&format!("test ! -e {PLACED} && muster resume"))?;
    wait_for(ctx, server, &format!("grep -x 'exit 0' /root/said && test -e {PLACED}"), 120)?;
    ctx.fact("held", server.shell("cat /root/said")?);

    let backups: Value = serde_json::from_str(&server.shell("muster backup list --output json")?)?;
    let history: Value = serde_json::from_str(&server.shell("muster config history --output json")?)?;
    let [after, before] = [&backups[0], &backups[1]].map(|backup| backup["id"].as_str().unwrap_or("none"));
    server.shell(&format!("grep 'Backup {before} is from before' /root/said"))?;
    server.shell(&format!("grep 'Backup {after} has the change' /root/said"))?;
    let taken = backups[1]["taken_unix"].as_i64().context("the backup has no time")?;
    ensure!(Some(taken) <= history[0]["at_unix"].as_i64(), "the earlier backup has the change: {backups}");

    let preview = server.shell("muster recover --from latest; true")?;
    ensure!(preview.contains("What stays: the settings") && preview.contains(" objects."), "{preview}");

    server.shell("muster pause")?;
    let said = config(ctx, server, "paused_seconds", "unset app.yaml", true)?;
    ensure!(said.contains("The cluster was paused"), "{said}");
    server.shell(&format!("test ! -e {PLACED} && muster resume")).map(drop)
}

fn change_without_a_person(ctx: &Context, server: &Host) -> Result<()> {
    let receipt = run(server, "muster --output json config set healing.mode off --yes --no-wait")?;
    ensure!(serde_json::from_str::<Value>(&receipt)?["state"] == "running", "{receipt}");

    let finding = ctx.until("the rollout is a finding", 30, || {
        let health: Value = serde_json::from_str(&server.shell("muster health --all --output json; true")?)?;
        Ok(health["findings"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|one| one["rule"] == "settings-changing")
            .cloned())
    })?;
    ensure!(finding["fixed_by"] == "muster", "{finding}");
    wait_for(ctx, server, r#"grep '"number":2,"stage":"done"' /var/lib/muster/revisions.json"#, 150)
}

fn set_harmful_values(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).default_waits().up()?;
    let find_server = || lab.hosts.iter().find(|host| role(host) == "server").context("no server is left");
    let read_settings =
        || lab.hosts.iter().map(|host| host.shell("muster config show -v")).collect::<Result<Vec<_>>>();
    let before = read_settings()?;

    for block in HARMFUL.split("\n\n").skip(1) {
        let (title, values) = block.split_once('\n').context("a block without values")?;
        let server = find_server()?;

        if title.starts_with("# refused") {
            for line in values.lines() {
                server.write("/root/harmful.toml", line)?;
                let said = config(ctx, server, title, "apply /root/harmful.toml", false).context(line)?;
                ensure!(said.contains("Nothing was changed"), "{line}: {said}");
            }
        } else if title.starts_with("# taken back") {
            server.write("/root/harmful.toml", values)?;
            let said = config(ctx, server, title, "apply /root/harmful.toml", false)?;
            ensure!(said.contains("was taken back"), "{said}");
        } else {
            server.write("/root/harmful.toml", values)?;
            config(ctx, server, title, "apply /root/harmful.toml --no-wait", true)?;
            // By then every Muster has restarted with it.
            ctx.throughout(45, || Ok(()))?;
            config(ctx, find_server()?, title, "undo", true).context(title)?;
        }

        ctx.until(&format!("the settings are as before {title}"), 120, || {
            Ok((read_settings()? == before).then_some(()))
        })?;
        ctx.formed(&lab, &lab.hosts, 3, 180).context(title)?;
        wait_for(ctx, find_server()?, CAN_WRITE, 30)?;
    }
    Ok(())
}
