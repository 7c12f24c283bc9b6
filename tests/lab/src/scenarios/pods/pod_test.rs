//! Machines whose Nodes are Ready, and that cannot run pods.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::host::Host;
use crate::pods;
use crate::scenarios::healing::heal::role;
use crate::scenarios::{Context, Scenario};
use crate::workloads::manifests::build_closed_webhook;

pub(crate) const NEEDS_PODS: &str = "the stand-in runs no pods";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "pods-broken",
        "a server and an agent are broken in five ways, and quote Kubernetes each time",
        break_machines,
    )
    .real_only(NEEDS_PODS)
    .long(),
    Scenario::new(
        "sandbox-limits",
        "neither an unreachable webhook nor a lack of memory makes a backup fail its test",
        limit_sandbox,
    )
    .after("pods-broken")
    .real_only("the stand-in calls no webhooks")
    .long(),
    Scenario::new(
        "pods-cluster",
        "a missing address range and a webhook that is down are named; a quota and a taint are no failure",
        break_cluster,
    )
    .after("sandbox-limits")
    .real_only(NEEDS_PODS)
    .long(),
];

/// A way to keep a machine from running pods, as shell lines.
struct Breakage {
    name: &'static str,
    cause: &'static str,
    cure: &'static str,
    /// Words of Kubernetes that Muster must quote.
    quote: &'static str,
}

/// Each has the effect that its public report describes.
const BREAKAGES: [Breakage; 5] = [
    // https://github.com/k3s-io/k3s/issues/4682
    Breakage {
        name: "addresses_leaked",
        cause: ". /run/flannel/subnet.env; for n in $(seq 2 254); do echo leaked > /var/lib/cni/networks/cbr0/${FLANNEL_SUBNET%.*}.$n; done",
        cure: "rm /var/lib/cni/networks/cbr0/10.*",
        quote: "no IP addresses available",
    },
    // https://github.com/k3s-io/k3s/issues/10653
    Breakage {
        name: "kubelet_unreachable",
        cause: "iptables -t raw -I PREROUTING -p tcp --dport 10250 -j DROP",
        cure: "iptables -t raw -D PREROUTING -p tcp --dport 10250 -j DROP",
        quote: "does not reach the kubelet",
    },
    // https://github.com/k3s-io/k3s/issues/10869
    Breakage {
        name: "plugin_missing",
        cause: "cd /var/lib/rancher/k3s/data/cni && mv bridge away",
        cure: "cd /var/lib/rancher/k3s/data/cni && mv away bridge",
        quote: "failed to find plugin",
    },
    // https://github.com/k3s-io/k3s/issues/4858
    Breakage {
        name: "pause_image_missing",
        cause: "k3s ctr images rm lab.invalid/pause:1",
        cure: "k3s ctr images tag lab.invalid/busybox:1 lab.invalid/pause:1",
        quote: "lab.invalid/pause:1",
    },
    // https://github.com/k3s-io/k3s/issues/122
    Breakage {
        name: "subnet_file_missing",
        cause: "mv /run/flannel/subnet.env /run/flannel/away",
        cure: "mv /run/flannel/away /run/flannel/subnet.env",
        quote: "subnet.env",
    },
];

/// Returns the server and the agent, once both run pods.
fn start_cluster(ctx: &mut Context) -> Result<[Host; 2]> {
    let lab = ctx.cluster().agents(1).up()?;
    let find = |wanted: &str| {
        lab.hosts.iter().find(|host| role(host) == wanted).cloned().context("a role is missing")
    };
    let hosts = [find("server")?, find("agent")?];

    await_passes(ctx, &hosts)?;
    Ok(hosts)
}

fn await_passes(ctx: &Context, hosts: &[Host; 2]) -> Result<()> {
    for host in hosts {
        let line = host.shell("muster health --ready --wait 140")?;
        ensure!(!line.contains("pod-test"), "{line}");
    }

    ctx.until("the tests have left nothing behind", 20, || {
        let objects = hosts[0].shell("kubectl get nodes,pods -A -o json")?;
        Ok((!objects.contains("muster.internal/pod-test")).then_some(()))
    })
}

fn await_report(ctx: &mut Context, host: &Host, fact: &str, quote: &str, since: Instant) -> Result<()> {
    let why = ctx.until(&format!("{} quotes `{quote}`", host.name), 30, || {
        let reasons = host.status().unwrap_or_default().why;
        let mut own = reasons.into_iter().filter(|why| why.detail.starts_with(&host.name));
        Ok(own.find(|why| why.rule == "pods-do-not-start" && why.detail.contains(quote)))
    })?;
    ctx.fact_seconds(&format!("{fact}_seconds"), since);
    ctx.fact(fact, why.detail);

    host.is_unhealthy("--ready")?;
    host.is_unhealthy("--all")?;
    Ok(())
}

fn break_machines(ctx: &mut Context) -> Result<()> {
    let hosts = start_cluster(ctx)?;

    for round in BREAKAGES.chunks(hosts.len()) {
        let began = Instant::now();
        for (host, breakage) in hosts.iter().zip(round) {
            host.shell(breakage.cause)?;
            if round.len() > 1 {
                host.shell("systemctl restart muster")?;
            } else {
                // Without a restart, a user's pod that does not start opens the test.
                let mut web = pods::deployment("web", 1, "");
                web["spec"]["template"]["spec"]["nodeName"] = json!(host.name);
                pods::apply(&hosts[0], &[web])?;
            }
        }

        for (host, breakage) in hosts.iter().zip(round) {
            await_report(ctx, host, breakage.name, breakage.quote, began)?;
            ensure!(
                began.elapsed().as_secs() < 90,
                "{} was reported after {:?}",
                breakage.name,
                began.elapsed()
            );
            host.shell(breakage.cure)?;
        }
        await_passes(ctx, &hosts)?;
    }
    Ok(())
}

fn break_cluster(ctx: &mut Context) -> Result<()> {
    let hosts = start_cluster(ctx)?;
    let [server, agent] = &hosts;

    server.shell(&format!("kubectl taint node {} dedicated=db:NoSchedule", server.name))?;
    pods::apply(server, &[build_closed_webhook("storage", "", "nodes", "UPDATE")])?;
    server.power_cut()?;
    server.start()?;
    await_report(ctx, server, "webhook_down", "storage.lab.invalid", Instant::now())?;
    server.shell("kubectl delete validatingwebhookconfiguration storage")?;
    await_passes(ctx, &hosts)?;

    server.shell("kubectl -n kube-system create quota none --hard=pods=0 && systemctl restart muster")?;
    ctx.until("the quota ends the test", 20, || {
        Ok(server.journal(Some("muster"), &[])?.contains("the pod test is skipped").then_some(()))
    })?;
    await_passes(ctx, &hosts)?;
    server.shell("kubectl -n kube-system delete quota none")?;

    // One Node takes all ranges, as hundreds of former machines would.
    agent.power_cut()?;
    server.shell(&format!("kubectl delete node {}", agent.name))?;
    let former = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "former" }, "spec": { "podCIDR": "10.42.0.0/16" } });
    pods::apply(server, &[former])?;
    agent.start()?;
    await_report(ctx, agent, "no_range", "CIDRNotAvailable", Instant::now())?;
    ctx.says(server, "pods-do-not-start", 10).map(drop)
}

fn limit_sandbox(ctx: &mut Context) -> Result<()> {
    const SMALL: &str = "/etc/systemd/system/muster-drill.service.d/small.conf";
    let [server, _] = start_cluster(ctx)?;

    // The API must create this role at its start, as it creates those of a new release.
    server.shell("kubectl delete clusterrole system:node-problem-detector")?;
    pods::apply(
        &server,
        &[build_closed_webhook("roles", "rbac.authorization.k8s.io", "clusterroles", "CREATE")],
    )?;
    server.shell("muster backup now && kubectl delete validatingwebhookconfiguration roles")?;
    server.shell("muster backup drill latest")?;

    server.write(SMALL, "[Service]\nMemoryMax=40M\n")?;
    // With cgroup v1, a nested systemd enforces no limit. The lab then sends the kernel's signal.
    if server.shell("systemctl show -P MemoryCurrent muster")?.contains("not set") {
        let kill = "until systemctl kill --kill-whom=main --signal=KILL muster-drill; do sleep 2; done";
        server.shell(&format!("systemd-run sh -c '{kill}'"))?;
    }
    let said = server.refuses("muster backup drill latest")?;
    server.unlink(SMALL);
    ensure!(said.contains("memory"), "{said}");
    server.shell("! grep failed /var/lib/muster/drill.json").map(drop)
}
