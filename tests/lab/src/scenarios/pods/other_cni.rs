//! A cluster without flannel, an ingress or a way outside, in which no check may raise an alarm.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::pod_network::stay_healthy;
use super::pod_test::NEEDS_PODS;
use crate::add_ons::RESOLVES;
use crate::host::Host;
use crate::pods::{self, POD_PORT};
use crate::scenarios::healing::heal::role;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "pods-other-cni",
    "another CNI, no ingress and an air gap raise no alarm; `muster up` fails while a plug-in is missing",
    run_without_flannel,
)
.real_only(NEEDS_PODS)
.with_add_on("coredns")
.long()];

const PLUGINS: &str = "/var/lib/rancher/k3s/data/cni";
const HOST_PORT: u16 = 8081;

fn pod_network_of(host: &Host) -> String {
    format!("10.42.{}.0/24", 100 + host.index)
}

/// The plug-ins come with k3s.
fn install_cni(host: &Host) -> Result<()> {
    let addresses = json!({ "type": "host-local", "subnet": pod_network_of(host) });
    let plugins = json!([
        { "type": "bridge", "bridge": "pods0", "isDefaultGateway": true, "ipMasq": true, "ipam": addresses },
        { "type": "portmap", "capabilities": { "portMappings": true } },
    ]);
    let network = json!({ "name": "routed", "cniVersion": "1.0.0", "plugins": plugins });
    host.write("/etc/cni/net.d/10-routed.conflist", network.to_string())?;

    std::fs::create_dir_all(host.path("/opt/cni"))?;
    Ok(std::os::unix::fs::symlink(PLUGINS, host.path("/opt/cni/bin"))?)
}

fn run_without_flannel(ctx: &mut Context) -> Result<()> {
    let lab = ctx
        .cluster()
        .agents(1)
        .with_add_ons()
        .configure(|conf| conf.disable.push("local-storage".to_owned()))
        .file("/etc/muster/conf.d/60-cni.toml", "k3s.flannel-backend = \"none\"\n")
        .each(install_cni)
        .up()?;
    let find = |wanted: &str| lab.hosts.iter().find(|host| role(host) == wanted).context("a role is missing");
    let (server, agent) = (find("server")?, find("agent")?);
    for (host, other) in [(server, agent), (agent, server)] {
        host.shell(&format!("ip route add {} via {}", pod_network_of(other), other.address()))?;
        host.shell("systemd-run busybox httpd -f -p 80")?;
    }

    let mut web = pods::deployment("web", 2, "");
    let ports = json!([{ "containerPort": POD_PORT, "hostPort": HOST_PORT }]);
    web["spec"]["template"]["spec"]["containers"][0]["ports"] = ports;
    pods::apply(server, &[web])?;
    let works = format!(
        "curl -sf -m 2 {}:{HOST_PORT} && kubectl exec deploy/web -- sh -c '{RESOLVES}'",
        agent.address()
    );
    ctx.until("a host port and DNS work", 30, || Ok(server.shell(&works).ok()))?;

    // Muster checks the whole host at its start, and otherwise only every ten minutes.
    for host in &lab.hosts {
        host.shell("systemctl restart muster")?;
    }
    stay_healthy(ctx, &lab.hosts)?;
    for host in &lab.hosts {
        ensure!(!host.shell("muster log -v")?.contains("restore-host-ports"), "intact rules were restored");
    }

    agent.shell(&format!("rm {PLUGINS}/bridge"))?;
    let said = agent.refuses("muster up")?;
    ensure!(said.contains("pods-do-not-start") && said.contains("failed to find plugin"), "{said}");
    ctx.fact("up_said", said);
    Ok(())
}
