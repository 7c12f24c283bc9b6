//! Machines that are damaged while their pods run.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{Context, Scenario};
use crate::conf::K3S_SOURCE;
use crate::host::Host;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "damage-ends-pods",
    "containerd's files move only after containers of another user, without a shim, have had their grace period and ended; k3s then starts without its source",
    ends_pods,
)];

const CONTAINERD_DATABASE: &str =
    "/var/lib/rancher/k3s/agent/containerd/io.containerd.metadata.v1.bolt/meta.db";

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
        Ok(super::volumes::post(host, "namespaces/default/pods", &deaf_pod).ok())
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
    host.write(CONTAINERD_DATABASE, "damaged")?;
    host.shell("systemctl daemon-reload && systemctl kill --kill-whom=main --signal=KILL k3s")?;

    ctx.until("containerd's database has moved", 60, || {
        Ok((host.read(CONTAINERD_DATABASE).as_deref() != Some(b"damaged")).then_some(()))
    })?;
    let left = host.shell("grep -ls '^Uid:.999' /proc/[0-9]*/status; true")?;
    ensure!(left.is_empty(), "containerd's files moved while containers ran: {left}");
    ensure!(host.path("/tmp/stopped-in-order").exists(), "a container did not get its grace period");

    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}
