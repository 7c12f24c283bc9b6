//! The way of a visitor to a site behind ServiceLB.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::pod_network::{await_cure, await_report, list_reports};
use super::pod_test::NEEDS_PODS;
use crate::add_ons::keep_only_service_lb;
use crate::host::Host;
use crate::lab::Lab;
use crate::pods::{self, POD_PORT};
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "pods-ingress",
        "a site returns after a firewall's reload without a new pod; a closed firewall and a hidden web server are reported",
        break_way_to_site,
    )
    .real_only(NEEDS_PODS)
    .with_add_on("servicelb")
    .long(),
    Scenario::new(
        "pods-rivals",
        "a second Service on port 80 and a VPN's routing rule are reported, and the advice helps",
        add_rivals,
    )
    .real_only(NEEDS_PODS)
    .with_add_on("servicelb")
    .long(),
];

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

fn build_service(name: &str, port: u16) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": name },
        "spec": { "type": "LoadBalancer", "selector": { "app": "site" }, "ports": [{ "port": port, "targetPort": POD_PORT }] },
    })
}

fn find_server_and_agent(lab: &Lab) -> [&Host; 2] {
    let mut hosts = [&lab.hosts[0], &lab.hosts[1]];
    hosts.sort_by_key(|host| host.shell(CONTAINERS).is_err());
    hosts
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
    let objects = [pods::deployment("site", 1, ""), build_service("site", 80)];
    ctx.until("the site is created", 30, || {
        Ok(lab.hosts.iter().find_map(|host| pods::apply(host, &objects).ok()))
    })?;
    await_site(ctx, &lab)?;
    Ok(lab)
}

fn break_way_to_site(ctx: &mut Context) -> Result<()> {
    let lab = start_site(ctx)?;
    let [server, agent] = find_server_and_agent(&lab);

    let (before, began) = (server.shell(CONTAINERS)?, Instant::now());
    server.shell("nft flush ruleset")?;
    await_site(ctx, &lab)?;
    ctx.fact_seconds("reload_seconds", began);
    ensure!(server.shell("muster log -v")?.contains("restore-host-ports"), "the repair was not logged");
    let after = server.shell(CONTAINERS)?;
    ensure!(after.split(' ').all(|id| before.contains(id)), "a container was restarted");
    // A full round must pass, because an ingress that has never answered gets only a remark.
    ctx.throughout(70, || {
        ensure!(list_reports(agent).is_empty(), "{:?}", list_reports(agent));
        Ok(())
    })?;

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

/// Returns the advice. Muster checks the whole host at its start, and otherwise only every ten minutes.
fn await_rival(ctx: &Context, host: &Host, rival: &str) -> Result<String> {
    host.shell("systemctl restart muster")?;
    ctx.until(&format!("{rival} is reported"), 10, || {
        let mut findings = host.status().unwrap_or_default().host.into_iter();
        let finding = findings.find(|why| why.rule == "host.network.pods" && why.detail.contains(rival));
        Ok(finding.map(|why| why.next))
    })
}

fn add_rivals(ctx: &mut Context) -> Result<()> {
    const EXIT_NODE: &str = "set -e
ip link add tun0 type veth peer name tun1; ip link set tun1 up; ip link set tun0 up; ip addr add 100.64.0.5/32 dev tun0
ip route add default dev tun0 table 52; ip route add throw 10.77.0.0/24 table 52; ip rule add pref 5270 lookup 52";
    let lab = start_site(ctx)?;
    let [server, agent] = find_server_and_agent(&lab);

    // https://github.com/k3s-io/k3s/issues/1969
    pods::apply(server, &[build_service("second", 80)])?;
    server.shell("systemctl restart muster")?;

    // https://github.com/tailscale/tailscale/issues/14706
    agent.shell(EXIT_NODE)?;
    ensure!(!is_reachable(&lab, &agent.address()), "the VPN does no harm");
    let advice = await_rival(ctx, agent, "tun0")?;
    agent.shell(advice.rsplit(": ").next().unwrap_or_default())?;
    await_site(ctx, &lab)?;

    await_report(ctx, server, "second", &["Service default/second", "another port"])?;
    pods::apply(server, &[build_service("second", 81)])?;
    ctx.until("the second Service answers", 20, || {
        Ok(is_reachable(&lab, &format!("{}:81", agent.address())).then_some(()))
    })?;
    await_cure(ctx, &lab.hosts)
}
