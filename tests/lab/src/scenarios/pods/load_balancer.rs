//! An ingress behind MetalLB, in a cluster without flannel and ServiceLB. The lab's switch plays the announcer.

use anyhow::{Result, ensure};
use serde_json::json;

use super::volumes::post;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::healing::heal::role;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "ingress-balancer",
    "without flannel and ServiceLB, the ingress's own address is named, and its lost announcement is reported",
    lose_announcement,
)
.stand_in_only("it plays the load balancer and the CNI plugin")
.long()];

const INGRESS: &str = "10.77.0.200";
const SETTINGS: &str = "api.floating-address = \"10.77.0.100\"\nk3s.flannel-backend = \"none\"\n";
const CONTAINERD: &str = "/var/lib/rancher/k3s/agent/etc/containerd";

fn publish_ingress(server: &Host) -> Result<()> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "web" },
        "spec": { "type": "LoadBalancer", "clusterIP": "10.43.0.80", "ports": [{ "port": 80, "protocol": "TCP" }] },
        "status": { "loadBalancer": { "ingress": [{ "ip": INGRESS, "ipMode": "VIP" }] } },
    });
    let subsets = json!([{ "addresses": [{ "ip": "10.42.0.5" }] }]);
    let endpoints =
        json!({ "apiVersion": "v1", "kind": "Endpoints", "metadata": { "name": "web" }, "subsets": subsets });
    post(server, "namespaces/default/services", &service)?;
    post(server, "namespaces/default/endpoints", &endpoints)
}

/// As with kube-proxy, the node's own connections to the address work whether or not anybody announces it. Muster
/// probes only where k3s has configured containerd, and runs no test pod with such an image.
fn play_node(host: &Host) -> Result<()> {
    let script = format!(
        "set -e; systemd-run busybox httpd -f -p 8080
         nft 'add table ip proxy; add chain ip proxy out {{ type nat hook output priority -100; }}'
         nft add rule ip proxy out ip daddr {INGRESS} tcp dport 80 redirect to 8080
         mkdir -p {CONTAINERD}; echo \"sandbox = 'none'\" >{CONTAINERD}/config.toml"
    );
    host.shell(&script).map(drop)
}

fn change_announcement(lab: &Lab, verb: &str) -> Result<()> {
    lab.net().on_switch("ip").args(["address", verb, &format!("{INGRESS}/32"), "dev", "br0"]).ok().map(drop)
}

fn is_alarmed(host: &Host) -> bool {
    host.status_text().is_some_and(|status| status.contains(&format!("nobody announces {INGRESS}")))
}

fn lose_announcement(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).file("/etc/muster/conf.d/60-network.toml", SETTINGS).up()?;
    let (servers, agents): (Vec<&Host>, Vec<&Host>) =
        lab.hosts.iter().partition(|host| role(host) == "server");
    let (server, agent) = (servers[0], agents[0]);
    publish_ingress(server)?;
    change_announcement(&lab, "add")?;
    // The server gets no answer, as if it were the announcer.
    server.shell(&format!(
        "nft 'add table netdev own; add chain netdev own in {{ type filter hook ingress device host0 priority 0; }}; \
         add rule netdev own in arp saddr ip {INGRESS} drop'"
    ))?;
    lab.hosts.iter().try_for_each(play_node)?;

    ctx.until("the server names the address of the ingress", 30, || {
        let advice = format!("your sites at {INGRESS}");
        Ok(server
            .shell("muster why; true")?
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .contains(&advice)
            .then_some(()))
    })?;
    ctx.throughout(80, || {
        ensure!(!is_alarmed(server), "the announcer raises an alarm");
        Ok(())
    })?;

    change_announcement(&lab, "delete")?;
    ctx.until("the lost announcement is reported", 90, || Ok(is_alarmed(server).then_some(())))?;
    ensure!(server.is_unhealthy("--all")?.contains("pod-network"), "the health has no alarm");

    change_announcement(&lab, "add")?;
    ctx.until("the report ends", 40, || Ok((!is_alarmed(server) && !is_alarmed(agent)).then_some(())))
}
