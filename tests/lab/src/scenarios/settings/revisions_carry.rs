//! The cluster's settings reach a new machine, and survive an older Muster.

use anyhow::{Context as _, Result, ensure};

use super::revisions::{config, invite_host, wait_for};
use crate::audit::{LOG, POLICY};
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "config-carry",
        "a static pod that a spare lacks is reported; it and a file that a flag names reach new servers",
        carry_files,
    )
    .long(),
    Scenario::new(
        "mixed-go-back",
        "a release from before revisions keeps the three servers that a revision asked for",
        go_back,
    )
    .long()
    .with_released(BEFORE_REVISIONS),
];

const BEFORE_REVISIONS: &str = "372f1c9";
const POD_FILE: &str = "/var/lib/rancher/k3s/agent/pod-manifests/kube-vip.yaml";
const POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: vip, namespace: default}\n\
                   spec: {hostNetwork: true, containers: [{name: vip, image: lab.invalid/vip}]}\n";
const POLICY_FILE: &str = "/etc/kubernetes/policy.yaml";

fn carry_files(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let first = lab.hosts[0].clone();
    first.write(POLICY_FILE, POLICY)?;
    let line = format!(
        "set k3s.server-config.kube-apiserver-arg audit-log-path={LOG},audit-policy-file={POLICY_FILE}"
    );
    config(ctx, &first, "policy_seconds", &line, true)?;

    let spare = invite_host(ctx, &mut lab, "")?;
    wait_for(ctx, &first, "muster config diff | grep 'No machine differs'", 30)?;
    first.shell(&format!("mkdir -p $(dirname {POD_FILE}) && printf %s '{POD}' > {POD_FILE}"))?;
    wait_for(ctx, &first, &format!("muster config diff | grep 'node2 lacks {POD_FILE}'"), 30)?;
    wait_for(ctx, &first, "muster health --all | grep kube-vip.yaml", 30)?;
    ctx.fact("reported", first.shell("muster health --all; muster status --brief; true")?);

    config(ctx, &first, "pod_seconds", &format!("put {POD_FILE}"), true)?;
    spare.shell(&format!("test ! -e {POD_FILE}")).context("an agent has the servers' pod")?;

    invite_host(ctx, &mut lab, "")?;
    config(ctx, &first, "servers_seconds", "set servers 3 --no-wait", true)?;
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    for host in &lab.hosts {
        wait_for(ctx, host, &format!("grep Policy {POLICY_FILE} && grep vip {POD_FILE}"), 45)?;
        if lab.real {
            wait_for(ctx, host, &format!("kubectl get pod vip-{}", host.name), 30)?;
        }
    }
    wait_for(ctx, &first, "muster config diff | grep 'No machine differs'", 120)
}

fn go_back(ctx: &mut Context) -> Result<()> {
    let old = std::fs::read(crate::scenarios::upgrades::mixed::find_released(BEFORE_REVISIONS)?)?;
    let mut lab = ctx.cluster().up()?;
    let first = lab.hosts[0].clone();
    for _ in 0..2 {
        invite_host(ctx, &mut lab, "")?;
    }
    config(ctx, &first, "servers_seconds", "set servers 3", true)?;
    ctx.formed(&lab, &lab.hosts, 3, 180)?;

    let preview = first.shell("muster config set servers 1; true")?;
    ensure!(preview.contains("demotes 2 servers"), "{preview}");

    for host in &lab.hosts {
        host.write_mode("/root/old", &old, 0o755)?;
    }
    let check = "muster upgrade muster /root/old 2>&1; true";
    let said = first.shell(&format!("rm /etc/muster/conf.d/zz-for-older-muster.toml; {check}"))?;
    ensure!(said.contains("would lose these settings of the cluster: servers"), "{said}");
    run(&first, "muster up")?;
    let said = first.shell(check)?;
    ensure!(said.contains("To go back"), "{said}");

    for host in &lab.hosts {
        run(host, "/root/old up")?;
        host.shell("muster config show -v | grep -E '^servers +3 '")?;
    }
    ctx.throughout(75, || {
        ensure!(
            lab.hosts.iter().all(|host| crate::scenarios::healing::heal::role(host) != "agent"),
            "a server was demoted"
        );
        Ok(())
    })?;
    ctx.formed(&lab, &lab.hosts, 3, 30).map(drop)
}
