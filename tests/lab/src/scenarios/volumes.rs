//! Programs of a machine that is gone: Kubernetes keeps their volumes until somebody says so.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::Scenario;
use super::context::Context;
use super::heal::role;
use crate::host::Host;
use crate::net::Net;

/// The scenarios of this file.
pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "volumes-of-a-dead-agent",
    "an agent loses its power: nothing is taken from it until a person says that it is destroyed, and it may come back after that",
    dead_agent,
)];

const TAINT: &str = "node.kubernetes.io/out-of-service";

/// Whether its pod and its volume are there, and whether its Node is tainted.
fn holds(server: &Host, agent: &Host) -> Result<(bool, bool, bool)> {
    let node: Value =
        serde_json::from_str(&server.shell(&format!("kubectl get node {} -o json", agent.name))?)
            .context("the Node")?;
    let taints = node["spec"]["taints"].as_array().into_iter().flatten();
    let pod = server.shell("kubectl get pod database -o json").is_ok();
    let volumes = node["status"]["volumesAttached"].as_array().is_some_and(|volumes| !volumes.is_empty());
    Ok((pod, volumes, taints.into_iter().any(|taint| taint["key"] == TAINT)))
}

fn dead_agent(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let (servers, agents): (Vec<_>, Vec<_>) = lab.hosts.iter().partition(|host| role(host) == "server");
    let (server, agent) = (servers[0], agents[0]);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "database" },
        "spec": { "nodeName": agent.name, "containers": [{ "name": "none", "image": "none.invalid/none" }] }
    });
    let volume = json!({ "status": { "volumesAttached": [{ "name": "disk", "devicePath": "" }] } });
    for (file, text) in [("/root/pod.json", pod), ("/root/volume.json", volume)] {
        server.write(file, text.to_string())?;
    }
    let ask = "T=/var/lib/rancher/k3s/server/tls; curl -sf -m 10 -o /dev/null --cacert $T/server-ca.crt --cert $T/client-admin.crt \
               --key $T/client-admin.key";
    let api = "https://127.0.0.1:6443/api/v1";
    server.shell(&format!(
        "{ask} -H 'Content-Type: application/json' --data @/root/pod.json {api}/namespaces/default/pods"
    ))?;
    let say = format!("muster recover --destroyed {} --yes", agent.name);
    ensure!(server.shell(&say).is_err(), "a machine that lives is called destroyed");

    // A host of the lab keeps its network when it is off, and refuses connections: a real machine says nothing.
    let net = lab.net();
    let cable = |state: &str| net.on_switch("ip").args(["link", "set", &Net::port(agent.index), state]).ok();
    agent.power_cut()?;
    cable("down")?;
    ctx.until("the silent agent is named with the command", 60, || {
        Ok(server.shell("muster why")?.contains(&format!("recover --destroyed {}", agent.name)).then_some(()))
    })?;
    ctx.until("Kubernetes hears its kubelet no more", 90, || {
        let node = server.shell(&format!("kubectl get node {} -o json", agent.name))?;
        Ok(node.contains("NodeStatusUnknown").then_some(()))
    })?;
    server.shell(&format!(
        "{ask} -X PATCH -H 'Content-Type: application/merge-patch+json' --data @/root/volume.json {api}/nodes/{}/status",
        agent.name
    ))?;
    // Many turns of the loop: silence is no reason.
    let (began, mut taken) = (Instant::now(), None);
    ctx.until("the agents have looked at the silent one for long", 60, || {
        taken = taken.or(Some(holds(server, agent)?).filter(|held| *held != (true, true, false)));
        Ok((began.elapsed().as_secs() >= 15).then_some(()))
    })?;
    ensure!(taken.is_none(), "something was taken from a machine that is only silent: {taken:?}");
    server.shell(&say)?;
    ctx.until("its pod and its volume are free", 60, || {
        Ok((holds(server, agent)? == (false, false, true)).then_some(()))
    })?;
    cable("up")?;
    agent.start()?;
    ctx.until("it is back, and takes pods again", 120, || Ok((!holds(server, agent)?.2).then_some(())))?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    Ok(())
}
