//! Machines that are damaged while their pods run.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::add_ons::keep_only_service_lb;
use crate::conf::K3S_SOURCE;
use crate::damage::{self, Harm, KINDS, REMADE, REPAIRS};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::pods::pod_test::NEEDS_PODS;
use crate::scenarios::{Context, Scenario};
use crate::workloads::Workloads;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "damage-ends-pods",
        "containerd's files move only after another user's containers have ended; k3s needs no source",
        ends_pods,
    )
    .stand_in_only("a real kubelet ends the containers of pods that it does not know"),
    Scenario::new(
        "damage-program",
        "k3s is overwritten while Muster runs, and is fetched again",
        replace_program,
    )
    .long(),
    Scenario::new(
        "damage-live",
        "files are damaged under a running PostgreSQL: one writer, no lost row, no leaked address",
        repair_under_workloads,
    )
    .real_only(NEEDS_PODS)
    .long(),
    Scenario::new(
        "damage-layers",
        "containerd makes each of its databases anew before Muster looks: PostgreSQL returns with its rows",
        lose_databases,
    )
    .real_only(NEEDS_PODS)
    .long(),
];

const CONTAINERD_DATABASE: &str =
    "/var/lib/rancher/k3s/agent/containerd/io.containerd.metadata.v1.bolt/meta.db";

const LIST_OF_LAYERS: &str =
    "/var/lib/rancher/k3s/agent/containerd/io.containerd.snapshotter.v1.overlayfs/metadata.db";

const HELPER_FAILS: &str = "/etc/systemd/system/muster-end-pods.service.d/fails.conf";

/// Starts a script as user 999, in the cgroup that a kubelet would give a container.
fn start_orphan(host: &Host, name: &str, pod_uid: &str, on_term: &str) -> Result<()> {
    host.write_mode(
        &format!("/opt/{name}"),
        format!("trap '{on_term}' TERM\nwhile :; do sleep 0.5; done\n"),
        0o755,
    )?;
    host.shell(&format!(
        "systemd-run --unit={name} --slice=kubepods-pod{pod_uid}.slice setpriv --reuid=999 sh /opt/{name}"
    ))?;
    Ok(())
}

fn ends_pods(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let host = &lab.hosts[0];
    let deaf_pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "deaf" },
        "spec": {
            "nodeName": host.name, "terminationGracePeriodSeconds": 2,
            "containers": [{ "name": "sleeps", "image": crate::setup::images::TEST_IMAGE }],
        },
    });
    ctx.until("the pod is written", 20, || {
        Ok(crate::scenarios::pods::volumes::post(host, "namespaces/default/pods", &deaf_pod).ok())
    })?;
    let deaf_pod: serde_json::Value = serde_json::from_str(&host.shell("kubectl get pod deaf -o json")?)?;
    let deaf_uid = deaf_pod["metadata"]["uid"].as_str().unwrap_or_default();
    start_orphan(host, "deaf", &deaf_uid.replace('-', "_"), "")?;
    start_orphan(host, "slow", &"1".repeat(32), "sleep 12; touch /tmp/stopped-in-order; exit")?;

    host.shell(&format!("rm -r {K3S_SOURCE} && systemctl restart muster"))?;
    ctx.until("Muster has checked k3s again", 30, || {
        let status: serde_json::Value =
            serde_json::from_str(&host.status_text().unwrap_or_default()).unwrap_or_default();
        let has_checked = status["k3s"]["unwell"] != true && status["since_seconds"].as_f64() > Some(4.0);
        Ok((status["phase"] == "serving" && has_checked).then_some(()))
    })?;

    // The stand-in has no containerd that would fail.
    let fails = format!("[Service]\nExecStartPre=/bin/sh -c '! grep -qsx damaged {CONTAINERD_DATABASE}'\n");
    host.write("/etc/systemd/system/k3s.service.d/containerd.conf", fails)?;
    host.write(HELPER_FAILS, "[Service]\nExecStartPre=/bin/false\n")?;
    host.write(CONTAINERD_DATABASE, "damaged")?;
    host.shell("systemctl daemon-reload && systemctl kill --kill-whom=main --signal=KILL k3s")?;

    let is_in_place = || host.read(CONTAINERD_DATABASE).as_deref() == Some(b"damaged");
    ctx.until("Muster names a process that it could not end", 60, || {
        ensure!(is_in_place(), "containerd's files moved while containers ran");
        Ok(host.status_text().filter(|status| status.contains("of a pod has not exited")))
    })?;
    host.unlink(HELPER_FAILS);
    host.shell("systemctl daemon-reload")?;
    host.unlink(REPAIRS);

    ctx.until("containerd's database has moved", 60, || Ok((!is_in_place()).then_some(())))?;
    let left = host.shell("grep -ls '^Uid:.999' /proc/[0-9]*/status; true")?;
    ensure!(left.is_empty(), "containerd's files moved while containers ran: {left}");
    ensure!(host.path("/tmp/stopped-in-order").exists(), "a container did not get its grace period");

    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn replace_program(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let host = &lab.hosts[0];

    damage::apply(host, &[damage::K3S], Harm::Overwritten)?;
    host.shell("systemctl kill --kill-whom=main --signal=KILL k3s")?;

    ctx.until("the program runs again", 40, || Ok(host.shell("k3s --version").ok()))?;
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn repair_under_workloads(ctx: &mut Context) -> Result<()> {
    let plan = ctx.cluster().with_add_ons().with_workloads().configure(keep_only_service_lb);
    let lab = plan.losing_unsynced_data().up()?;
    let host = &lab.hosts[0];
    ctx.verify_workloads(host, &lab.hosts)?;
    Workloads::add_webhook(host)?;

    for round in ["containerd", "kubelet", "others"] {
        let is_in_round = |kind: &str| match kind {
            "containerd" | "snapshotter" => round == "containerd",
            "kubelet" => round == "kubelet",
            _ => round == "others" && !kind.starts_with("etcd"),
        };
        let kinds = KINDS.iter().filter(|(kind, _)| is_in_round(kind));
        let patterns: Vec<&str> = kinds.flat_map(|(_, patterns)| patterns.split(' ')).collect();
        let before = Workloads::read_slow_log(host)?;

        host.shell("systemctl kill --kill-whom=main --signal=STOP k3s")?;
        damage::apply(host, &patterns, Harm::Overwritten)?;
        host.shell("systemctl kill --kill-whom=main --signal=KILL k3s")?;
        await_repair(ctx, &lab, round)?;

        let expected = if round == "others" { before } else { format!("{before}stopped\nstarted\n") };
        let log = Workloads::read_slow_log(host)?;
        ensure!(log == expected, "{round}: the slow pod has logged {log:?}, not {expected:?}");
    }

    host.power_cut()?;
    host.unlink(REPAIRS);
    damage::apply(host, REMADE, Harm::CutShort)?;
    host.start()?;
    await_repair(ctx, &lab, "boot")?;

    let layers =
        host.shell("find /var/lib/rancher/k3s-discarded-*/agent/containerd -name blobs -o -name snapshots")?;
    ensure!(layers.is_empty(), "image layers were kept: {layers}");
    Ok(())
}

fn lose_databases(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().with_add_ons().with_workloads().configure(keep_only_service_lb).up()?;
    let host = &lab.hosts[0];
    ctx.verify_workloads(host, &lab.hosts)?;

    boot_without(host, LIST_OF_LAYERS)?;
    await_repair(ctx, &lab, "layers")?;

    boot_without(host, CONTAINERD_DATABASE)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ctx.verify_workloads(host, &lab.hosts)?;
    host.shell("muster health --ready --wait 200").map(drop)
}

/// An empty database has the same effect, but Muster may see that before containerd does.
fn boot_without(host: &Host, database: &str) -> Result<()> {
    host.power_cut()?;
    ensure!(host.path(database).exists(), "containerd has no {database}");
    host.unlink(database);
    host.start().map(drop)
}

fn await_repair(ctx: &mut Context, lab: &Lab, round: &str) -> Result<()> {
    let host = &lab.hosts[0];
    let began = Instant::now();
    ctx.until(&format!("{round}: Muster repairs"), 30, || Ok(host.path(REPAIRS).exists().then_some(())))?;
    ctx.formed(lab, &lab.hosts, 1, 60)?;
    ctx.verify_workloads(host, &lab.hosts)?;
    ctx.fact_seconds(&format!("{round}_seconds"), began);

    ctx.until(&format!("{round}: only pods that run have an address, a namespace or a rule"), 20, || {
        let running = host.shell("k3s crictl pods -q --state ready")?;
        let namespaces = host.shell("ls /run/netns")?;
        let rules = host.shell("iptables-save -t nat")?;
        ensure!(rules.contains("CNI-DN-"), "the pod with a host port has no rule: {rules}");
        let addresses = host.shell("cat /var/lib/cni/networks/cbr0/10.*")?.replace("eth0", " ");
        let text = format!("{rules} {addresses}");
        let mut owners = text.split(|c: char| !c.is_ascii_hexdigit()).filter(|word| word.len() == 64);

        let is_clean =
            owners.all(|id| running.contains(id)) && namespaces.lines().count() == running.lines().count();
        Ok(is_clean.then_some(()))
    })?;
    host.shell("muster health --ready --wait 200")?;
    host.unlink(REPAIRS);
    Ok(())
}
