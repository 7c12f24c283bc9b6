//! The cluster's settings reach a new machine.

use anyhow::{Context as _, Result};

use super::revisions::{config, invite_host, wait_for};
use crate::audit::{LOG, POLICY};
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "config-carry",
    "a static pod that a spare lacks is reported; it and a file that a flag names reach new servers",
    carry_files,
)
.long()];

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
