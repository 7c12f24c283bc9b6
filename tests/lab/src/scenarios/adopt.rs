//! Clusters that other tools have installed.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Context, Scenario};
use crate::host::Host;
use crate::probe;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "adopt-looks",
    "`muster adopt` names the risks of a cluster from k3s's installer as it grows; its advice prevents a second cluster",
    looks,
)];

const TOKEN: &str = "a-password-that-nobody-may-print";
const CONFIG: &str = "/etc/rancher/k3s/config.yaml";

/// Installs and starts k3s as its installer does: flags in the unit, variables in a file next to it.
fn install(host: &Host, flags: &str, variables: &str) -> Result<()> {
    let flags: String = flags.split_whitespace().flat_map(|flag| ["\t'", flag, "' \\\n"]).collect();
    let unit = format!(
        "[Service]\nType=notify\nEnvironmentFile=-/etc/systemd/system/k3s.service.env\nKillMode=process\n\
         Delegate=yes\nTimeoutStartSec=0\nRestart=always\nRestartSec=5s\n\
         ExecStart=/usr/local/bin/k3s \\\n    server \\\n{flags}\n"
    );
    host.write("/etc/systemd/system/k3s.service", unit)?;
    host.write_mode(
        "/etc/systemd/system/k3s.service.env",
        format!("K3S_TOKEN='{TOKEN}'\n{variables}"),
        0o600,
    )?;
    host.shell("systemctl daemon-reload && systemctl restart k3s").map(drop)
}

/// Waits until the report has just these risks, and returns it.
fn risks(ctx: &Context, host: &Host, wanted: &[&str]) -> Result<Value> {
    let mut last = String::new();
    let report = ctx.until(&format!("the risks are {wanted:?}"), 60, || {
        let said = host.inside(&["muster", "adopt", "--output", "json"], ctx.limit(20))?;
        last = format!("{}{}", said.stdout, said.stderr);
        ensure!(!last.contains(TOKEN), "it prints the token");
        let report: Value = serde_json::from_str(&said.stdout).unwrap_or_default();
        let found = report["risks"].as_array().into_iter().flatten().filter_map(|risk| risk["rule"].as_str());
        let is_whole = report["unchecked"].as_array().is_some_and(Vec::is_empty);
        Ok((is_whole && found.eq(wanted.iter().copied())).then_some(report))
    });
    report.with_context(|| format!("it says {last}"))
}

fn looks(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(2).without_muster().with_k3s().unwatched().start()?;
    lab.booted(&lab.hosts, ctx.limit(90))?;
    let (first, second) = (&lab.hosts[0], &lab.hosts[1]);
    let kubelet = ctx.conf().kubelet_args.join(", ");
    for host in &lab.hosts {
        host.shell("rm -r /etc/muster")?;
        let disabled = "coredns, traefik, servicelb, local-storage, metrics-server";
        host.write(
            CONFIG,
            format!("node-ip: {}\ndisable: [{disabled}]\nkubelet-arg: [{kubelet}]\n", host.address()),
        )?;
    }
    let said = first.inside(&["muster", "adopt"], ctx.limit(20))?;
    ensure!(said.stderr.contains("no k3s server runs here"), "without k3s: {}", said.stderr);

    install(first, "", "")?;
    ensure!(risks(ctx, first, &["no-snapshot", "one-server"])?["datastore"] == "sqlite", "it is not sqlite");
    if !ctx.binaries.real {
        first.shell("systemctl stop k3s && rm -r /var/lib/rancher/k3s/server")?;
    }
    install(first, "--cluster-init", "")?;
    install(second, "", &format!("K3S_URL='https://{}:6443'\n", first.address()))?;
    let report = risks(ctx, second, &["second-cluster", "no-snapshot", "even-voters"])?;
    let text = second.shell("touch /tmp/before; muster adopt; test $? = 4")?;
    ctx.fact("said", text);
    let written = second
        .shell("find /etc /usr/local /var/lib/muster /run/muster -newer /tmp/before 2>/dev/null; true")?;
    ensure!(written.trim().is_empty(), "it wrote {written}");

    let advice = report["risks"][0]["next"].as_str().unwrap_or_default();
    let line = advice.split('"').nth(1).context("the advice has no line to add")?;
    first.shell(&format!("echo '{line}' >>{CONFIG} && systemctl restart k3s"))?;
    risks(ctx, second, &["no-snapshot", "even-voters"])?;
    if ctx.binaries.real {
        first.shell("k3s etcd-snapshot save")?;
        risks(ctx, second, &["snapshots-local", "even-voters"])?;
    }

    // Two voters cannot lose one, so the first server is removed before it starts empty.
    let cluster = probe::ca_hash(second).context("the cluster's CA")?;
    first.shell("sed -i /^Restart=/d /etc/systemd/system/k3s.service && systemctl daemon-reload")?;
    second.shell(&format!("k3s kubectl delete node {} --wait=false", first.name))?;
    let is_alone = || probe::members(second).is_ok_and(|members| members.voters.len() == 1);
    ctx.until("the second server is the only voter", 90, || Ok(is_alone().then_some(())))?;
    first
        .shell("systemctl stop k3s && rm -r /var/lib/rancher/k3s/server && systemctl start --no-block k3s")?;
    let served = ctx.until("the first server serves a CA", 60, || Ok(probe::ca_hash(first)))?;
    ensure!(served == cluster, "the first server created a second cluster");
    Ok(())
}
