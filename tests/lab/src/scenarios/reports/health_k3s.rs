//! The findings of `muster health --all` about k3s. Each fault is really caused, and following the advice
//! clears the finding.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::host::Host;
use crate::paths;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::quick;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("health-certificate", "k3s signs for days, and Muster's restart did not help: said, and a restart by hand after the correction does", certificate).long(),
    Scenario::new("health-kubernetes", "no scheduler works, and a system pod has no machine: both are findings, and go away by their advice", kubernetes).long(),
    Scenario::new("health-disk", "the disk below etcd takes 25 writes a second: said, and gone with a faster one", disk).long().alone(),
];

const SETTINGS: &str = "/etc/muster/conf.d/60-k3s.toml";
/// At this many writes per second a server still votes, and each write takes a tenth of a second or more.
const WRITES: u32 = 25;
/// A Deployment that no machine may run.
const ADDON: &str = "/root/addon.json";

/// The finding of a rule, when the machine has it.
pub(crate) fn finding(host: &Host, rule: &str) -> Result<Option<Value>> {
    let said = host.shell("muster health --all --output json; true")?;
    let said: Value = serde_json::from_str(&said).with_context(|| said.clone())?;
    let findings = said["findings"].as_array().context("no findings")?;
    Ok(findings.iter().find(|finding| finding["rule"] == rule).cloned())
}

/// Waits for the finding, notes it, and makes sure that it gives this advice.
pub(crate) fn told(ctx: &mut Context, host: &Host, rule: &str, advice: &str, seconds: u64) -> Result<()> {
    let began = Instant::now();
    let found = ctx.until(&format!("{} says {rule}", host.name), seconds, || finding(host, rule))?;
    ctx.fact(rule, found["detail"].clone());
    ctx.fact_seconds(&format!("{rule}_seconds"), began);
    ensure!(
        found["next"].as_str().is_some_and(|next| next.contains(advice)),
        "not advised: {advice}: {found}"
    );
    Ok(())
}

pub(crate) fn gone(ctx: &Context, host: &Host, rule: &str, seconds: u64) -> Result<()> {
    ctx.until(&format!("{rule} goes away with its cause"), seconds, || {
        Ok(finding(host, rule)?.is_none().then_some(()))
    })
}

/// Muster restarts k3s once without success, and reports that: k3s still signs certificates for only days.
pub(crate) fn certificate(ctx: &mut Context) -> Result<()> {
    const DAYS: &str = "/etc/systemd/system/k3s.service.d/50-scenario.conf";
    let lab = ctx
        .cluster()
        .servers(1)
        .file(DAYS, "[Service]\nEnvironment=CATTLE_NEW_SIGNED_CERT_EXPIRATION_DAYS=10\n")
        .up()?;
    let one = &lab.hosts[0];
    ctx.until("k3s was restarted for it", 60, || {
        let why = one.status().unwrap_or_default().why;
        Ok(why.iter().any(|why| why.next.contains("less than a day ago")).then_some(()))
    })?;
    told(ctx, one, "certificate-ends", "systemctl restart k3s", 30)?;
    one.shell(&format!("rm {DAYS} && systemctl daemon-reload && systemctl restart k3s"))?;
    gone(ctx, one, "certificate-ends", 60)
}

/// k3s dies while its scheduler holds a one-hour Lease, so no scheduler works until it expires. A system pod
/// also has no machine.
pub(crate) fn kubernetes(ctx: &mut Context) -> Result<()> {
    let lease = "kube-scheduler-arg = [\"leader-elect-lease-duration=3600s\"]\n";
    let settings = format!("{}{lease}", quick(&ctx.conf()));
    let lab = ctx.cluster().servers(1).file(SETTINGS, &settings).up()?;
    let one = &lab.hosts[0];
    let labels = json!({"app": "addon"});
    let container = json!({"name": "addon", "image": "addon", "imagePullPolicy": "Never"});
    let addon = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "addon", "namespace": "kube-system"},
        "spec": {"selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels},
            "spec": {"nodeSelector": {"lab/none": "true"}, "containers": [container]},
        }},
    });
    one.write(ADDON, addon.to_string())?;
    ctx.until("the Deployment is made", 30, || {
        Ok(one.shell(&format!("kubectl create -f {ADDON}")).is_ok().then_some(()))
    })?;

    let lease = "kubectl -n kube-system get lease kube-scheduler -o json";
    ctx.until("the scheduler holds its Lease", 60, || {
        Ok(one.shell(lease).is_ok_and(|text| text.contains("holderIdentity")).then_some(()))
    })?;
    one.shell("systemctl kill -s KILL k3s")?;
    let delete = "kubectl -n kube-system delete lease kube-scheduler";
    told(ctx, one, "kubernetes-idle", delete, 180)?;
    one.shell(delete)?;
    gone(ctx, one, "kubernetes-idle", 60)?;

    told(ctx, one, "system-pods-missing", "kubectl -n kube-system describe deployment/addon", 400)?;
    one.shell("kubectl -n kube-system delete deployment/addon")?;
    gone(ctx, one, "system-pods-missing", 60)
}

/// The host's disk allows only a few writes per second, and is fast again at the next start of k3s.
pub(super) fn disk(ctx: &mut Context) -> Result<()> {
    ctx.syncs = true;
    let lab = ctx.cluster().servers(1).file(SETTINGS, "[host]\nmax-fsync-ms = 100\n").up()?;
    let one = &lab.hosts[0];
    let disk = paths::work_dir(&one.lab);
    one.cgroup().limit_writes(&disk, Some(WRITES))?;
    told(ctx, one, "etcd-disk-slow", "a faster disk", 240)?;
    one.shell("systemctl stop k3s")?;
    one.cgroup().limit_writes(&disk, None)?;
    one.shell("systemctl start k3s")?;
    gone(ctx, one, "etcd-disk-slow", 120)?;
    // The finding must be gone because of a new measurement, not because there is none yet.
    let took = ctx.until("the disk is judged anew, and fast", 400, || {
        let status: Value = serde_json::from_str(&one.shell("muster status --output json; true")?)?;
        let took = status["vitals"]["etcd"]["write_p99_seconds"].as_f64();
        Ok(took.filter(|_| matches!(finding(one, "etcd-disk-slow"), Ok(None))))
    })?;
    ctx.fact("write_p99_seconds_after", took);
    Ok(())
}
