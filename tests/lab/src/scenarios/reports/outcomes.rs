//! "Nothing is wrong" is not said next to a fault that gossip does not show.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::health_k3s::{finding, gone, told};
use crate::check::Checker;
use crate::scenarios::healing::heal::role;
use crate::scenarios::secrets::lockout::add_worker;
use crate::scenarios::{Context, Scenario};
use crate::{conf, pods};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
    "health-outcomes",
    "a dead worker that the server has forgotten, and machines with a retired token, are findings on the server and on a worker, and go away with their causes",
    forgotten_and_refused,
)
.long(),
    Scenario::new(
        "health-workloads",
        "a HelmChart that does not install and a pod whose volume cannot be freed are findings, and go away with their causes",
        chart_and_pod,
    )
    .real_only("the stand-in has neither Helm's controller nor a kubelet")
    .long(),
    Scenario::new(
        "health-control",
        "the lab's last check accepts Muster next to a dead agent, and catches a command that sees nothing wrong",
        control,
    )
    .long(),
];

fn forgotten_and_refused(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let old_token = server.shell("muster token show")?;
    let old_worker_token = server.shell("muster token worker")?;
    let dead = add_worker(ctx, &mut lab, 2, &old_worker_token)?;
    let witness = add_worker(ctx, &mut lab, 3, &old_worker_token)?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;

    // The rotation restarts Muster, which then no longer remembers the dead worker.
    dead.power_cut()?;
    let rotated = server.inside(&["muster", "token", "rotate", "--wait"], ctx.limit(200))?;
    ensure!(rotated.success(), "{}", rotated.stderr);
    let late_worker = add_worker(ctx, &mut lab, 4, &old_worker_token)?;
    let late_spare = ctx.add_host(&mut lab, 5, "node5")?;
    late_spare.write_mode(conf::TOKEN_FILE, old_token, 0o600)?;
    // Its scan might end at the other late machine, and the lab's settings would let it create a cluster alone.
    late_spare.write(conf::DROP_IN, format!("founding = \"never\"\nseeds = [\"{}\"]\n", server.address()))?;
    late_spare.start()?;

    told(ctx, &server, "node-not-ready", &format!("--destroyed {}", dead.name), 240)?;
    ctx.until("the server names both machines that it refuses", 200, || {
        let detail = finding(&server, "join-refused")?.map(|found| found["detail"].to_string());
        Ok(detail
            .filter(|detail| [&late_worker, &late_spare].iter().all(|late| detail.contains(&late.address()))))
    })?;
    ensure!(!server.shell("muster why")?.contains("nothing to do"), "muster why sees nothing wrong");
    ctx.until("a worker knows what the server has found", 150, || {
        let said = witness.shell("muster health --all; true")?;
        Ok(said.contains(&format!("reported by {}", server.name)).then_some(()))
    })?;

    late_spare.power_cut()?;
    late_worker.write_mode(conf::TOKEN_FILE, server.shell("muster token worker")?, 0o600)?;
    late_worker.shell("systemctl restart muster")?;
    dead.start()?;
    for host in [&server, &witness] {
        ctx.until(&format!("{} says that nothing is wrong", host.name), 180, || {
            Ok(host.shell("muster health --all").ok())
        })?;
    }
    Ok(())
}

fn chart_and_pod(ctx: &mut Context) -> Result<()> {
    const FILE: &str = "/var/lib/kubelet/pods/*/volumes/*empty-dir/data/file";
    let lab = ctx.cluster().servers(1).up()?;
    let server = &lab.hosts[0];
    let chart = json!({
        "apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": { "name": "shop" },
        "spec": { "chart": "http://127.0.0.1:9/shop.tgz" },
    });
    let mut pod = pods::web_pod("held", "touch /data/file");
    pod["apiVersion"] = json!("v1");
    pod["kind"] = json!("Pod");
    pod["metadata"]["name"] = json!("held");
    pod["spec"]["volumes"] = json!([{ "name": "data", "emptyDir": {} }]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    let objects = [chart, pod];
    ctx.until("the namespace takes pods", 60, || Ok(pods::apply(server, &objects).ok()))?;

    // The kubelet cannot remove a mount point, just as it cannot unmount a share that hangs.
    ctx.until("the pod has written its file", 60, || {
        Ok(server.shell(&format!("mount --bind /dev/null {FILE}")).ok())
    })?;
    server.shell("kubectl delete pod held --wait=false")?;
    // k3s's own charts are findings, too, if the lab lacks Helm's image.
    let names_chart = || -> Result<bool> {
        let findings = server.shell("muster health --all --output json; true")?;
        Ok(findings.contains("kubectl -n default logs job/helm-install-shop"))
    };
    ctx.until("the chart is a finding", 400, || Ok(names_chart()?.then_some(())))?;
    told(ctx, server, "pod-stuck-terminating", "volumes", 120)?;

    server.shell(&format!(
        "umount {FILE} && kubectl delete --wait=false helmchart/shop job/helm-install-shop"
    ))?;
    ctx.until("the chart is no finding any more", 90, || Ok((!names_chart()?).then_some(())))?;
    gone(ctx, server, "pod-stuck-terminating", 200)
}

fn control(ctx: &mut Context) -> Result<()> {
    const LIAR: &str = "/usr/local/sbin/muster";
    let lab = ctx.cluster().servers(1).agents(1).up()?;
    let find = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).context("a role is missing");
    let server = find("server")?;
    let checker = Checker::start(&lab.hosts);
    let check = || {
        checker.check_health();
        checker.violations().pop()
    };

    find("agent")?.power_cut()?;
    ctx.throughout(260, || check().map_or(Ok(()), |violation| Err(anyhow::anyhow!(violation))))?;

    server.write_mode(LIAR, "#!/bin/sh\necho Nothing is wrong.\n", 0o755)?;
    let violation = ctx.until("the check catches the lie", 300, || Ok(check()))?;
    ensure!(violation.contains("Nothing is wrong"), "{violation}");
    ctx.fact("violation", violation);
    Ok(std::fs::remove_file(server.path(LIAR))?)
}
