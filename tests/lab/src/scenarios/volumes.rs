//! Workloads of a machine that is gone: Kubernetes keeps their volumes until the machine is declared gone.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::Scenario;
use super::context::Context;
use super::heal::{FILLED, NOTICED, role};
use super::workload::{attach_volume, start_pod};
use crate::host::Host;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "volumes-of-a-dead-agent",
        "an agent loses its power: nothing is taken from it until a person says that it is destroyed, and it may come back after that",
        dead_agent,
    ),
    Scenario::new(
        "volumes-of-a-silent-server",
        "a server with a volume is replaced for its silence: its Node keeps the volume, and the machine joins again later",
        silent_server,
    ).after("heal-paused"),
];

const TAINT: &str = "node.kubernetes.io/out-of-service";

fn send(server: &Host, how: &str, path: &str, body: &Value) -> Result<()> {
    let tls = "/var/lib/rancher/k3s/server/tls";
    let curl = format!(
        "curl -sf -m 10 --cacert {tls}/server-ca.crt --cert {tls}/client-admin.crt --key {tls}/client-admin.key"
    );
    server.shell(&format!("{curl} {how} --data '{body}' https://127.0.0.1:6443/api/v1/{path}")).map(drop)
}

pub(super) fn post(server: &Host, path: &str, body: &Value) -> Result<()> {
    send(server, "-H 'Content-Type: application/json'", path, body)
}

pub(super) fn patch(server: &Host, path: &str, body: &Value) -> Result<()> {
    send(server, "-X PATCH -H 'Content-Type: application/merge-patch+json'", path, body)
}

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
    start_pod(ctx, server, "database", agent)?;
    attach_volume(ctx, server, agent)?;
    let say = format!("muster recover --destroyed {} --yes", agent.name);
    ensure!(server.shell(&say).is_err(), "a machine that lives is called destroyed");

    agent.power_cut()?;
    ctx.until("the silent agent is named with the command", 60, || {
        Ok(server.shell("muster why")?.contains(&format!("recover --destroyed {}", agent.name)).then_some(()))
    })?;
    ctx.until("Kubernetes hears its kubelet no more", 90, || {
        let node = server.shell(&format!("kubectl get node {} -o json", agent.name))?;
        Ok(node.contains("NodeStatusUnknown").then_some(()))
    })?;
    // Wait for many turns of the loop: silence alone must not free the volume.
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
    agent.start()?;
    ctx.until("it is back, and takes pods again", 120, || Ok((!holds(server, agent)?.2).then_some(())))?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    Ok(())
}

fn silent_server(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let servers: Vec<_> = lab.hosts.iter().filter(|host| role(host) == "server").collect();
    let (server, silent) = (servers[0], servers[2]);
    attach_volume(ctx, server, silent)?;
    silent.power_off()?;
    ctx.until("the agent votes in its place", NOTICED + FILLED, || {
        let voters = crate::probe::members(server).map(|members| members.voting_nodes()).unwrap_or_default();
        Ok((voters.len() == 3 && !voters.contains(&silent.name)).then_some(()))
    })?;
    let (_, volume, tainted) = holds(server, silent)?;
    ensure!(volume && !tainted, "its volume was taken for silence alone");
    ctx.until("muster why names the command that frees it", 30, || {
        Ok(server
            .shell("muster why")
            .ok()
            .filter(|why| why.contains(&format!("recover --destroyed {}", silent.name))))
    })?;
    silent.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 240).map(drop)
}
