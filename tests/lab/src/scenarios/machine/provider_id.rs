//! The provider IDs that Muster must leave alone. `cargo lab group` checks those of new Nodes.

use anyhow::{Result, bail, ensure};
use serde_json::json;

use crate::cloud::Cloud;
use crate::host::Host;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "provider-id-kept",
    "a Node from before the cloud's discovery source keeps its provider ID, and a user's own flag wins",
    keep_provider_ids,
)
.long()
.real_only("the kubelet decides")];

const DROP_IN: &str = "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d/00-muster-provider-id.conf";

fn keep_provider_ids(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).off()?;
    let [server, agent] = &lab.hosts[..] else { bail!("two hosts are needed") };
    for host in &lab.hosts {
        host.write("/etc/muster/conf.d/60-founder.toml", format!("founders = [\"{}\"]\n", server.address()))?;
    }

    lab.start(&lab.hosts[..1])?;
    ctx.formed(&lab, &lab.hosts[..1], 1, 60)?;
    ctx.until("k3s has set its own provider ID", 30, || {
        Ok(read_provider_id(server, server).ok().filter(|id| !id.is_empty()))
    })?;
    server.power_off()?;

    let cloud = Cloud::open(&lab.net())?;
    for host in &lab.hosts {
        cloud.account().add_instance(host.address(), "eu-lab-1a", "servers");
        host.write("/etc/muster/conf.d/80-cloud.toml", cloud.render_settings())?;
    }
    let flags = json!([ctx.conf().kubelet_args, vec!["provider-id=own://7".to_owned()]].concat());
    agent.write(
        "/etc/muster/conf.d/99-own.toml",
        format!("role = \"agent\"\n[k3s.agent-config]\nkubelet-arg = {flags}\n"),
    )?;

    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ctx.until("Muster offers the cloud's ID, except next to the owner's", 10, || {
        Ok((server.path(DROP_IN).exists() && !agent.path(DROP_IN).exists()).then_some(()))
    })?;

    let ids = [read_provider_id(server, server)?, read_provider_id(server, agent)?];
    ensure!(ids == ["k3s://node1", "own://7"], "the provider IDs are {ids:?}");
    Ok(())
}

fn read_provider_id(server: &Host, node: &Host) -> Result<String> {
    let id = server.shell(&format!("k3s kubectl get node {} -o jsonpath={{.spec.providerID}}", node.name))?;
    Ok(id.trim().to_owned())
}
