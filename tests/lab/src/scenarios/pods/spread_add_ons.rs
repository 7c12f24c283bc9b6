//! CoreDNS and Traefik get two pods each, unless a user decides otherwise.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::pod_test::NEEDS_PODS;
use crate::host::Host;
use crate::scenarios::healing::heal::role;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "add-ons",
        "a new cluster doubles CoreDNS and Traefik; a user's choice wins, and a budget holds no pod that has no place",
        configure,
    )
    .stand_in_only("it creates k3s's objects itself")
    .long(),
    Scenario::new(
        "add-ons-pods",
        "CoreDNS keeps two pods over a restart of k3s, lets the last machine go, and is spread again",
        keep_spread,
    )
    .real_only(NEEDS_PODS)
    .long(),
];

const KUBECTL: &str = "kubectl -n kube-system";

fn create(server: &Host, object: &Value) -> Result<()> {
    server.write("/root/object.json", object.to_string())?;
    server.shell(&format!("{KUBECTL} create -f /root/object.json")).map(drop)
}

fn read(server: &Host, what: &str) -> Result<Value> {
    Ok(serde_json::from_str(&server.shell(&format!("{KUBECTL} get {what} -o json"))?)?)
}

fn await_budgets(ctx: &Context, server: &Host, wanted: &[&str]) -> Result<()> {
    ctx.until(&format!("the budgets are {wanted:?}"), 70, || {
        let names = server.shell(&format!("{KUBECTL} get poddisruptionbudgets -o name"))?;
        let names: Vec<&str> = names.lines().filter_map(|line| line.rsplit('/').next()).collect();
        Ok((names == wanted).then_some(()))
    })
}

fn await_traefik_values(ctx: &Context, server: &Host, are_wanted: bool) -> Result<()> {
    ctx.until(&format!("Traefik has Muster's values: {are_wanted}"), 70, || {
        let is_named = read(server, "helmcharts traefik")?["spec"]["valuesSecrets"].is_array();
        let exists =
            server.shell(&format!("{KUBECTL} get secrets -o name"))?.contains("muster-traefik-values");
        Ok((is_named == are_wanted && exists == are_wanted).then_some(()))
    })
}

fn build_deployment(name: &str, annotations: &Value) -> Value {
    let labels = json!({ "app": name });
    let template = json!({ "metadata": { "labels": labels }, "spec": { "containers": [{ "name": name }] } });

    json!({
        "kind": "Deployment", "metadata": { "name": name, "annotations": annotations },
        "spec": { "replicas": 1, "selector": { "matchLabels": labels }, "template": template },
    })
}

fn configure(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).up()?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("there is no server")?;
    let from_manifest = |name: &str| json!({ "objectset.rio.cattle.io/owner-name": name });

    for object in [
        json!({ "kind": "HelmChart", "metadata": { "name": "traefik", "annotations": from_manifest("traefik") } }),
        build_deployment("traefik", &json!({})),
        build_deployment("coredns", &from_manifest("coredns")),
    ] {
        create(server, &object)?;
    }
    await_budgets(ctx, server, &["muster-coredns"])?;
    ensure!(read(server, "deploy coredns")?["spec"]["replicas"] == 2, "CoreDNS was not scaled");
    await_traefik_values(ctx, server, true)?;

    let unplaced = json!({ "type": "PodScheduled", "status": "False", "reason": "Unschedulable" });
    let metadata = json!({ "name": "coredns-2", "labels": { "app": "coredns" } });
    create(server, &json!({ "kind": "Pod", "metadata": metadata, "status": { "conditions": [unplaced] } }))?;
    await_budgets(ctx, server, &[])?;

    let own = json!({ "kind": "HelmChartConfig", "metadata": { "name": "traefik" }, "spec": { "valuesContent": "a: 1" } });
    create(server, &own)?;
    await_traefik_values(ctx, server, false)?;

    server.shell("muster config set healing.spread-add-ons off --yes --no-wait")?;
    ctx.until("CoreDNS has one replica again", 90, || {
        Ok((read(server, "deploy coredns")?["spec"]["replicas"] == 1).then_some(()))
    })?;
    let container = &read(server, "deploy coredns")?["spec"]["template"]["spec"]["containers"][0];
    ensure!(container["lifecycle"].is_null(), "CoreDNS has kept Muster's delay");
    ensure!(
        read(server, "helmchartconfigs traefik")?["spec"] == own["spec"],
        "the user's values were changed"
    );
    switch_pings_off(ctx, server)?;
    remove_strays(ctx, server)
}

fn switch_pings_off(ctx: &Context, server: &Host) -> Result<()> {
    let is_marked = || -> Result<bool> {
        Ok(read(server, "deploy coredns")?["metadata"]["annotations"]["muster.internal/fast-failover"]
            .is_string())
    };
    ctx.until("CoreDNS has shorter pings", 70, || Ok(is_marked()?.then_some(())))?;
    ctx.until("the setting is accepted", 70, || {
        Ok(server.shell("muster config set healing.fast-failover off --yes --no-wait").ok())
    })?;
    ctx.until("CoreDNS has its own pings", 90, || Ok((!is_marked()?).then_some(())))
}

/// Muster's objects are left, and no Deployment is k3s's any more.
fn remove_strays(ctx: &Context, server: &Host) -> Result<()> {
    server.shell(&format!("{KUBECTL} delete deploy coredns && {KUBECTL} delete deploy traefik"))?;
    create(server, &build_deployment("coredns", &json!({})))?;
    for (kind, name) in [
        ("PodDisruptionBudget", "own"),
        ("PodDisruptionBudget", "muster-coredns"),
        ("Secret", "muster-traefik-values"),
    ] {
        create(server, &json!({ "kind": kind, "metadata": { "name": name } }))?;
    }

    await_budgets(ctx, server, &["own"])?;
    await_traefik_values(ctx, server, false)
}

fn await_dns_on(ctx: &Context, server: &Host, machines: usize) -> Result<()> {
    ctx.until(&format!("two pods of CoreDNS are ready on {machines} of the machines"), 40, || {
        let pods = read(server, "pods -l k8s-app=kube-dns")?;
        let pods = pods["items"].as_array().context("this is no list")?;
        let nodes: BTreeSet<_> = pods.iter().map(|pod| pod["spec"]["nodeName"].as_str()).collect();
        let are_ready = pods.iter().all(|pod| pod["status"]["containerStatuses"][0]["ready"] == true);
        Ok((pods.len() == 2 && are_ready && nodes.len() == machines).then_some(()))
    })
}

/// Returns the server and the agent, once each runs a pod of CoreDNS.
pub(super) fn start_with_dns(ctx: &mut Context) -> Result<[Host; 2]> {
    ensure!(ctx.binaries.add_ons.contains(&"coredns"), "it needs CoreDNS's image: --images DIR");
    let lab = ctx.cluster().agents(1).with_add_ons().up()?;
    let find = |wanted: &str| {
        lab.hosts.iter().find(|host| role(host) == wanted).cloned().context("a role is missing")
    };
    let hosts = [find("server")?, find("agent")?];

    await_dns_on(ctx, &hosts[0], 2)?;
    Ok(hosts)
}

fn keep_spread(ctx: &mut Context) -> Result<()> {
    let [server, agent] = start_with_dns(ctx)?;
    await_budgets(ctx, &server, &["muster-coredns"])?;

    // k3s applies its manifests at every start.
    let count_applied = || -> Result<usize> {
        let log = server.journal(Some("k3s"), &[])?;
        Ok(log.lines().filter(|line| line.contains("AppliedManifest") && line.contains("coredns")).count())
    };
    let applied = count_applied()?;
    server.shell("systemctl restart --no-block k3s")?;
    ctx.until("k3s applies its manifest again", 40, || Ok((count_applied()? > applied).then_some(())))?;
    let spec = read(&server, "deploy coredns")?["spec"].take();
    ensure!(spec["replicas"] == 2 && spec.to_string().contains("preStop"), "{spec}");

    // Both pods come to the server, as they do when a cluster shrinks to one machine.
    server.shell(&format!("kubectl label node {} dns=yes", server.name))?;
    let selector = json!({ "spec": { "template": { "spec": { "nodeSelector": { "dns": "yes" } } } } });
    server.shell(&format!("{KUBECTL} patch deploy coredns -p '{selector}'"))?;
    await_dns_on(ctx, &server, 1)?;

    let drain = format!("kubectl drain {} --pod-selector k8s-app=kube-dns --timeout 10s", server.name);
    ctx.until("the last machine with DNS is drained", 30, || Ok(server.shell(&drain).ok()))?;
    server.shell(&format!("kubectl uncordon {}", server.name))?;
    await_dns_on(ctx, &server, 1)?;

    server.shell(&format!("kubectl label node {} dns=yes", agent.name))?;
    await_dns_on(ctx, &server, 2)?;
    await_budgets(ctx, &server, &["muster-coredns"])
}
