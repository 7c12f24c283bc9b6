//! The way of a visitor to a site behind ServiceLB.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::json;

use super::pod_network::{await_cure, await_report, list_reports};
use super::pod_test::NEEDS_PODS;
use crate::add_ons::keep_only_service_lb;
use crate::lab::Lab;
use crate::pods::{self, POD_PORT};
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "pods-ingress",
    "a site returns after a firewall's reload without a new pod; a closed firewall and a hidden web server are reported",
    break_way_to_site,
)
.real_only(NEEDS_PODS)
.with_add_on("servicelb")
.long()];

const FLOATING: &str = "10.77.0.100";
const CONTAINERS: &str = "kubectl get pods -A -o 'jsonpath={..containerID}'";

fn is_reachable(lab: &Lab, address: &str) -> bool {
    lab.net().on_switch("curl").args(["-sf", "-m", "2", "--noproxy", "*", address]).ok().is_ok()
}

fn await_site(ctx: &Context, lab: &Lab) -> Result<()> {
    ctx.until("the site answers at every address", 30, || {
        let at_nodes = lab.hosts.iter().all(|host| is_reachable(lab, &host.address()));
        Ok((at_nodes && is_reachable(lab, FLOATING)).then_some(()))
    })
}

fn start_site(ctx: &mut Context) -> Result<Lab> {
    let lab = ctx
        .cluster()
        .agents(1)
        .with_add_ons()
        .configure(|conf| {
            keep_only_service_lb(conf);
            conf.disable.retain(|add_on| add_on != "servicelb");
        })
        .file("/etc/muster/conf.d/60-address.toml", format!("api.floating-address = \"{FLOATING}\"\n"))
        .up()?;
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "site" },
        "spec": { "type": "LoadBalancer", "selector": { "app": "site" }, "ports": [{ "port": 80, "targetPort": POD_PORT }] },
    });
    let objects = [pods::deployment("site", 1, ""), service];
    ctx.until("the site is created", 30, || {
        Ok(lab.hosts.iter().find_map(|host| pods::apply(host, &objects).ok()))
    })?;
    await_site(ctx, &lab)?;
    Ok(lab)
}

fn break_way_to_site(ctx: &mut Context) -> Result<()> {
    let lab = start_site(ctx)?;
    let mut hosts = [&lab.hosts[0], &lab.hosts[1]];
    hosts.sort_by_key(|host| host.shell(CONTAINERS).is_err());
    let [server, agent] = hosts;

    let (before, began) = (server.shell(CONTAINERS)?, Instant::now());
    server.shell("nft flush ruleset")?;
    await_site(ctx, &lab)?;
    ctx.fact_seconds("reload_seconds", began);
    ensure!(server.shell("muster log -v")?.contains("restore-host-ports"), "the repair was not logged");
    let after = server.shell(CONTAINERS)?;
    ensure!(after.split(' ').all(|id| before.contains(id)), "a container was restarted");
    ensure!(list_reports(agent).is_empty(), "{:?}", list_reports(agent));

    // Pods and nodes still reach each other, because their packets arrive in the tunnel.
    agent.shell(
        "nft 'add table inet wall; add chain inet wall forward { type filter hook forward priority 0; }; \
         add rule inet wall forward iifname host0 ct state new drop'",
    )?;
    ensure!(!is_reachable(&lab, &agent.address()), "the firewall lets visitors in");
    await_report(ctx, server, "firewall", &["a visitor does not reach", &agent.name, "firewall"])?;
    agent.shell("nft delete table inet wall")?;
    await_cure(ctx, &lab.hosts)?;

    agent.shell("systemd-run busybox httpd -f -p 80 && sleep 1 && systemctl restart muster")?;
    let report = ctx.until("the hidden web server is reported", 10, || {
        Ok(agent.status().unwrap_or_default().host.into_iter().find(|why| why.rule == "host.port.shadowed"))
    })?;
    ensure!(report.detail.contains("svclb-site") && report.detail.contains("TCP port 80"), "{report:?}");
    agent.is_unhealthy("--all").map(drop)
}
