//! Ordinary things that operators and their other tools do to a running cluster.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::heal::role;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("routine-move-data", "k3s is stopped by hand, its data moves to a disk that mounts late, and the server loses nothing", move_data).stand_in_only(crate::scenarios::DATA_MOUNT),
    Scenario::new("routine-data-replaced", "the data is replaced under a running k3s: Muster reports it, and on a real k3s the manual's way out loses no write", data_replaced).long(),
    Scenario::new("routine-restore-name", "a renamed host keeps its Node through a restore", restore_name).long(),
    Scenario::new("routine-installer", "k3s's installer leaves a server unit on a worker: it is named, and the worker serves", installer).long(),
    Scenario::new("routine-taints", "a promoted worker gets the taints of a server", taints).long(),
    Scenario::new("routine-bad-setting", "an argument that k3s does not know: the worker and the server go back to their earlier settings, and say so", bad_setting).long(),
];

/// Moves the data to a disk that is mounted only by [`MOUNT`].
pub(crate) const LATE_DISK: &str = "mkdir -p /srv/usb && mv /var/lib/rancher/k3s /srv/usb/";
pub(crate) const MOUNT: &str = "mount --bind /srv/usb /var/lib/rancher";

fn serves(ctx: &Context, host: &Host) -> Result<()> {
    ctx.until(&format!("{} serves", host.name), 180, || {
        Ok(host.status().filter(|status| status.phase == "serving").map(drop))
    })
}

fn write(host: &Host, name: &str) -> Result<()> {
    let object = format!(
        r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}","namespace":"default"}}}}"#
    );
    host.write("/root/object.json", object)?;
    host.shell("kubectl create -f /root/object.json").map(drop)
}

fn has(host: &Host, name: &str) -> bool {
    host.shell(&format!("kubectl get --raw /api/v1/namespaces/default/configmaps/{name}")).is_ok()
}

fn nodes(host: &Host) -> Result<Vec<Value>> {
    let list: Value = serde_json::from_str(&host.shell("kubectl get --raw /api/v1/nodes")?)?;
    Ok(list["items"].as_array().cloned().unwrap_or_default())
}

/// Returns when the server has been stopped for the restore, and serves again.
fn restore(ctx: &Context, server: &Host) -> Result<()> {
    let pid = || server.shell("systemctl show --property MainPID --value k3s");
    let before = pid()?;
    server.shell("muster recover --from latest --yes")?;
    ctx.until("the restore begins", 120, || Ok((pid()? != before).then_some(())))?;
    ctx.until("the API answers", 180, || Ok(nodes(server).ok().map(drop)))?;
    serves(ctx, server)
}

fn move_data(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let (other, one) = (&lab.hosts[0], &lab.hosts[2]);
    let member = || one.shell("cat /var/lib/rancher/k3s/server/db/etcd/name");
    let before = member()?;

    one.shell("systemctl stop k3s")?;
    let stopped = Instant::now();
    ctx.says(one, "k3s-stopped", 30)?;
    one.shell(LATE_DISK)?;
    let why = ctx.says(other, "k3s-stopped", 30)?;
    ensure!(why.detail.contains(&one.name), "{}", why.detail);
    other.is_unhealthy("--all")?;
    write(other, "while-it-is-stopped")?;
    ctx.until("Muster has had time to start k3s", 30, || {
        Ok((stopped.elapsed().as_secs() >= 8).then_some(()))
    })?;
    ensure!(one.shell("systemctl is-active k3s").is_err(), "k3s was started again");
    one.shell(&format!("{MOUNT} && systemctl start --no-block k3s"))?;
    serves(ctx, one)?;

    one.reboot()?;
    let why = ctx.says(one, "mount-missing", 60)?;
    ensure!(why.detail.contains("/var/lib/rancher"), "{}", why.detail);
    ensure!(one.shell("test -e /var/lib/rancher/k3s/server").is_err(), "k3s ran below the mount point");
    one.shell(MOUNT)?;
    serves(ctx, one)?;
    ensure!(member()? == before, "the server joined as a new member");
    ensure!(has(one, "while-it-is-stopped"), "a write is missing");
    Ok(())
}

fn data_replaced(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).unwatched().up()?;
    let one = &lab.hosts[0];
    one.shell("cd /var/lib/rancher/k3s/server && cp -a db /srv/db && rm -r db && ln -s /srv/db db")?;
    write(one, "after-the-move")?;
    ctx.says(one, "data-replaced", 30)?;
    one.is_unhealthy("--all")?;
    // The stand-in's older etcd reads a snapshot from the path, where the stale copy now is.
    if !ctx.binaries.real {
        return Ok(());
    }
    one.shell("muster backup now")?;
    restore(ctx, one)?;
    ensure!(has(one, "after-the-move"), "the write after the move is lost");
    Ok(())
}

fn restore_name(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).unwatched().up()?;
    let (first, renamed) = (&lab.hosts[0], &lab.hosts[1]);
    renamed.shell("echo rack-2 >/etc/hostname && hostname rack-2")?;
    first.shell("muster backup now")?;
    restore(ctx, first)?;
    ctx.until("the renamed host has moved its data aside", 120, || {
        Ok(renamed.shell("grep -q node_name /var/lib/muster/ledger.json").ok())
    })?;
    renamed.shell("systemctl restart muster")?;
    ctx.formed(&lab, &lab.hosts, 3, 300)?;
    let names: Vec<Value> = nodes(first)?.iter().map(|node| node["metadata"]["name"].clone()).collect();
    ensure!(names == ["node1", "node2", "node3"], "the Nodes are {names:?}");
    Ok(())
}

fn installer(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).agents(1).unwatched().up()?;
    let is_worker = |host: &&Host| role(host) == "agent";
    let worker = lab.hosts.iter().find(is_worker).ok_or_else(|| anyhow::anyhow!("there is no worker"))?;
    let unit = "[Service]\nType=notify\nExecStart=/usr/local/bin/k3s server\nRestart=always\nRestartSec=5s\n\
                [Install]\nWantedBy=multi-user.target\n";
    worker.write("/etc/systemd/system/k3s.service", unit)?;
    worker.shell("systemctl daemon-reload && systemctl enable k3s && systemctl restart --no-block k3s")?;
    let is_named = || Ok::<_, anyhow::Error>(worker.shell("muster why; true")?.contains("disable --now k3s"));
    ctx.until("the unit is named", 30, || Ok(is_named()?.then_some(())))?;
    serves(ctx, worker)?;
    worker.shell("systemctl disable --now k3s")?;
    ctx.until("the advice has helped", 30, || Ok((!is_named()?).then_some(())))
}

fn taints(ctx: &mut Context) -> Result<()> {
    // This table replaces the lab's own.
    let flags = ctx.conf().render_server_flags();
    let tainted = format!("[k3s.server-config]\nnode-taint = [\"dedicated=servers:NoSchedule\"]\n{flags}");
    let lab = ctx.cluster().servers(3).agents(1).file("/etc/muster/conf.d/90-taint.toml", tainted).up()?;
    let (servers, worker): (Vec<&Host>, Vec<&Host>) =
        lab.hosts.iter().partition(|host| role(host) == "server");
    servers[2].shell("muster leave --yes")?;
    ctx.until("the promoted worker has the servers' taint", 300, || {
        let is_tainted = |node: &Value| {
            let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
            node["metadata"]["name"] == *worker[0].name && taints.any(|taint| taint["key"] == "dedicated")
        };
        Ok(nodes(servers[0]).unwrap_or_default().iter().any(is_tainted).then_some(()))
    })
}

fn bad_setting(ctx: &mut Context) -> Result<()> {
    const DROP_IN: &str = "/etc/muster/conf.d/90-typo.toml";
    const TYPO: &str = "no-such-flag=1";
    let lab = ctx.cluster().servers(1).agents(1).default_waits().unwatched().up()?;
    let (servers, workers): (Vec<&Host>, Vec<&Host>) =
        lab.hosts.iter().partition(|host| role(host) == "server");
    // These tables replace the lab's own.
    let kubelet = ctx.conf().kubelet_args;
    let with_typo = json!([kubelet.as_slice(), &[TYPO.to_owned()]].concat());
    let of_worker = format!("[k3s.agent-config]\nkubelet-arg = {with_typo}\n");
    let of_server =
        format!("[k3s.server-config]\nkube-apiserver-arg = [{TYPO:?}]\nkubelet-arg = {}\n", json!(kubelet));
    for (host, unit, text) in [(workers[0], "k3s-agent", of_worker), (servers[0], "k3s", of_server)] {
        ctx.until("the first settings have worked", 60, || {
            Ok(host.read("/var/lib/muster/k3s-good-settings.json"))
        })?;
        host.write(DROP_IN, text)?;
        host.shell("systemctl restart muster")?;
        ctx.says(host, "k3s-settings-changed", 30)?;
        // Muster leaves the restart of an only server to a person.
        host.shell(&format!("systemctl restart --no-block {unit}"))?;
        let why = ctx.says(host, "k3s-settings-failed", 90)?;
        ensure!(why.detail.contains("no-such-flag"), "{}", why.detail);
        serves(ctx, host)?;
        ensure!(host.k3s_config().is_some_and(|config| !config.contains(TYPO)), "k3s still has the argument");
        ctx.until("the server reports it", 30, || {
            Ok(servers[0].shell("muster health --all; true")?.contains("no-such-flag").then_some(()))
        })?;

        host.unlink(DROP_IN);
        host.shell("systemctl restart muster")?;
        ctx.until("the advice has helped", 60, || {
            let is_well = |host: &Host| {
                host.status().is_some_and(|status| {
                    status.phase == "serving"
                        && !status.says("k3s-settings-failed")
                        && !status.says("machine-unwell")
                })
            };
            Ok(lab.hosts.iter().all(is_well).then_some(()))
        })?;
    }
    survives_typos(ctx, workers[0])?;
    survives_damage(ctx, servers[0])
}

/// Damages all state files and requests, and changes a setting for life meanwhile.
fn survives_damage(ctx: &mut Context, server: &Host) -> Result<()> {
    const SETTINGS: &str = "/etc/muster/conf.d/90-later.toml";
    const OF_THIS_BOOT: &str = "/run/muster/open-founding.json";
    /// Without these the agent knows neither its token nor its settings.
    const NEEDED: [&str; 2] = ["k3s-adopted.json", "next-token.json"];
    let names = || {
        muster_daemon::engine::state_files::names(&muster_drivers::list())
            .into_iter()
            .filter(|name| !NEEDED.contains(name))
    };
    let path = |name: &str| format!("/var/lib/muster/{name}");
    let is_damaged = |path: String| server.read(&path).as_deref() == Some(b"{");
    // A cache that is learned again is moved aside, and only logged.
    let is_aside = |name: &str| is_damaged(path(name) + ".damaged");
    let k3s = || {
        anyhow::Ok((crate::scenarios::install::packages::pid(server, "k3s.service")?, server.k3s_config()))
    };
    let before = k3s()?;
    server.shell("systemctl stop muster")?;
    for name in names() {
        server.write_mode(&path(name), "{", 0o600)?;
    }
    server.write(SETTINGS, "[k3s]\ncluster-domain = \"other.example\"\n")?;
    for name in NEEDED {
        server.write_mode(&path(name), "{", 0o600)?;
        server.shell("systemctl restart muster")?;
        let is_refused = |text: String| text.contains("configuration-refused") && text.contains(name);
        ctx.until("the agent parks for the file", 30, || {
            Ok(server.status_text().is_some_and(is_refused).then_some(()))
        })?;
        server.unlink(&path(name));
    }
    // It has the member's name and address.
    let config = "/etc/rancher/k3s/config.yaml";
    server.shell(&format!("mv {config} {config}.good && mkdir {config} && systemctl restart muster"))?;
    ctx.says(server, "k3s-file-unreadable", 30)?;
    server.shell(&format!(
        "systemctl stop muster && rmdir {config} && mv {config}.good {config} && systemctl start muster"
    ))?;
    serves(ctx, server)?;
    server.write_mode(OF_THIS_BOOT, "{", 0o600)?;
    server.write(SETTINGS, "[k3s")?;
    ctx.until("each damaged file is reported", 30, || {
        let text = server.status_text().unwrap_or_default();
        let is_reported = |name| text.contains(&format!("/{name}")) || is_aside(name);
        Ok(names().chain(["90-later.toml"]).all(is_reported).then_some(()))
    })?;
    for name in names() {
        ensure!(is_damaged(path(name)) || is_aside(name), "{name} was overwritten or deleted");
    }
    for path in names().map(path).chain([SETTINGS, OF_THIS_BOOT].map(str::to_owned)) {
        server.unlink(&path);
    }
    ctx.until("the cluster's values are saved again", 60, || Ok(server.read(&path("k3s-cluster.json"))))?;
    ensure!(k3s()? == before, "k3s was restarted, or has other settings");
    Ok(())
}

/// Muster restarts an only worker as soon as its settings change, so a missing bar would show at once.
fn survives_typos(ctx: &mut Context, worker: &Host) -> Result<()> {
    const OWN: &str = "/etc/rancher/k3s/config.user.yaml";
    const DROP_IN: &str = "/etc/rancher/k3s/config.yaml.d/60-pods.yaml";
    let pid = || crate::scenarios::install::packages::pid(worker, "k3s-agent.service");
    let restarts = |ctx: &Context, before| {
        ctx.until("k3s restarts with the change", 120, || Ok(pid().ok().filter(|now| *now != before)))?;
        serves(ctx, worker)
    };
    let has_label = || worker.k3s_config().is_some_and(|config| config.contains("rack=1"));
    let first = pid()?;
    worker.write(DROP_IN, "node-label+:\n  - row=1\n - seat=1\n")?;
    worker.write(OWN, "node-label: [rack=1]\n---\n")?;
    ctx.until("the operator's flag is in k3s's file", 30, || Ok(has_label().then_some(())))?;
    worker.write(OWN, "node-label: [rack=1\n")?;
    let refusal = worker.refuses("muster config check")?;
    ensure!(
        refusal.contains("60-pods.yaml: line 3") && refusal.contains("config.user.yaml: line"),
        "{refusal}"
    );
    ctx.until("the restart waits for the drop-in, and both files are reported", 30, || {
        let text = worker.status_text().unwrap_or_default();
        Ok((text.contains("60-pods.yaml can be read") && text.contains("config.user.yaml: line"))
            .then_some(()))
    })?;
    ensure!(pid()? == first && has_label(), "a typo has restarted k3s, or has taken its flag");
    ctx.fact("refusal", refusal);
    // The stand-in does not read a second document as k3s does.
    let end = if ctx.binaries.real { "---\n" } else { "" };
    worker.write(DROP_IN, format!("node-label+:\n  - row=1\n  - seat=1\n{end}"))?;
    restarts(ctx, first)?;
    ensure!(has_label(), "k3s has restarted without the operator's flag");
    Ok(())
}
