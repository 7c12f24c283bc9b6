//! Types `docs/node-pools.md` on one server, and changes a pool in the files of three. It judges by the Nodes.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::revisions::{config, invite_host, wait_for};
use crate::belongings::MARK;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::install::packages::pid;
use crate::setup::binaries::workspace;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "node-pools",
        "a pool's labels, taints and flags reach its Node, and only a flag restarts k3s; an operator's label and taint stay",
        follow_guide,
    )
    .long(),
    Scenario::new(
        "pools-half-refreshed",
        "a worker keeps its label and gets no taint until the last server has the changed pool",
        refresh_slowly,
    )
    .long(),
];

const GPU_TAINT: &str = "example.com/gpu:NoSchedule";
const SERVERS_TAINT: &str = "node-role.kubernetes.io/control-plane:NoSchedule";

fn read_node(server: &Host, host: &Host) -> Result<Value> {
    Ok(serde_json::from_str(&server.shell(&format!("kubectl get node {} -o json", host.name))?)?)
}

/// Waits until a Node has exactly these taints, each as `key:Effect`, and this value of the pool's label.
fn expect_node(ctx: &Context, server: &Host, host: &Host, gpu: Option<&str>, taints: &[&str]) -> Result<()> {
    ctx.until(&format!("{} has the label {gpu:?} and the taints {taints:?}", host.name), 60, || {
        let Ok(node) = read_node(server, host) else { return Ok(None) };
        let mut present = Vec::new();
        for taint in node["spec"]["taints"].as_array().into_iter().flatten() {
            present.push(format!("{}:{}", taint["key"], taint["effect"]).replace('"', ""));
        }
        // The lab sets this one as an operator would, and checks by itself that it stays.
        present.retain(|taint| !taint.starts_with(MARK));
        present.sort();
        Ok((present == taints && node["metadata"]["labels"]["example.com/gpu"].as_str() == gpu).then_some(()))
    })
}

/// The stand-in's kubelet has a fixed capacity.
fn expect_max_pods(ctx: &Context, is_real: bool, server: &Host, worker: &Host, pods: &str) -> Result<()> {
    wait_for(ctx, worker, &format!("grep max-pods={pods} /etc/rancher/k3s/config.yaml"), 30)?;
    ctx.until(&format!("the worker has room for {pods} pods"), 60, || {
        Ok((!is_real || read_node(server, worker)?["status"]["capacity"]["pods"] == pods).then_some(()))
    })
}

fn follow_guide(ctx: &mut Context) -> Result<()> {
    let page = std::fs::read_to_string(workspace().join("docs/node-pools.md"))?;
    let pools =
        page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).context("no TOML")?;
    let mut commands = page.lines().filter_map(|line| line.strip_prefix("muster config "));
    let mut type_next = |ctx: &mut Context, server: &Host, fact: &str| {
        let line = commands.next().context("the page has no further command")?;
        config(ctx, server, fact, &line.replace("pools.toml", "/root/pools.toml"), true)
    };

    let mut lab = ctx.cluster().servers(1).up()?;
    let server = lab.hosts[0].clone();
    let server_pid = pid(&server, "k3s.service")?;
    server.write("/root/pools.toml", pools)?;
    type_next(ctx, &server, "create_seconds")?;

    server.refuses("muster invite --worker --pool gpi")?;
    let invitation = page.lines().find_map(|line| line.strip_prefix("muster invite ")?.split_once(" |"));
    let worker = invite_host(ctx, &mut lab, invitation.context("no invitation")?.0)?;
    expect_node(ctx, &server, &worker, Some("a100"), &[GPU_TAINT])?;
    expect_max_pods(ctx, lab.real, &server, &worker, "50")?;
    let selected =
        server.shell(page.lines().find(|line| line.starts_with("kubectl get")).context("no selector")?)?;
    ensure!(selected.contains(&worker.name) && !selected.contains(&server.name), "{selected}");

    wait_for(ctx, &server, &format!("muster status | grep '^{} .* gpu'", worker.name), 30)?;

    let worker_pid = pid(&worker, "k3s-agent.service")?;
    server.shell(&format!("kubectl label node {} own=yes", worker.name))?;
    // The stand-in's kubectl sets no taints.
    let mut taints = Vec::new();
    if lab.real {
        server.shell(&format!("kubectl taint node {} own:NoSchedule", worker.name))?;
        taints.push("own:NoSchedule");
    }

    type_next(ctx, &server, "label_seconds")?;
    type_next(ctx, &server, "taint_seconds")?;
    expect_node(ctx, &server, &worker, Some("h100"), &taints)?;
    ensure!(
        read_node(&server, &worker)?["metadata"]["labels"]["own"] == "yes",
        "an operator's label has gone"
    );
    ensure!(pid(&worker, "k3s-agent.service")? == worker_pid, "k3s has restarted for a label or a taint");

    type_next(ctx, &server, "flag_seconds")?;
    expect_max_pods(ctx, lab.real, &server, &worker, "80")?;
    ensure!(pid(&worker, "k3s-agent.service")? != worker_pid, "k3s has not restarted for a flag");

    type_next(ctx, &server, "dedicate_seconds")?;
    expect_node(ctx, &server, &server, None, &[SERVERS_TAINT])?;
    ensure!(pid(&server, "k3s.service")? == server_pid, "the server's k3s has restarted");
    ensure!(commands.next().is_none(), "the page has a command that was not typed");

    config(ctx, &server, "own_flag_seconds", "set k3s.agent-config.node-taint late=true:NoSchedule", true)?;
    taints.insert(0, "late:NoSchedule");
    expect_node(ctx, &server, &worker, Some("h100"), &taints)
}

/// The last server's Muster is stopped, so that a server with the new file manages the Nodes.
fn refresh_slowly(ctx: &mut Context) -> Result<()> {
    const FILE: &str = "/etc/muster/conf.d/60-pools.toml";
    let before = "pools.gpu.labels = ['example.com/gpu=a100']\n";
    let mut lab = ctx.cluster().servers(3).default_waits().unwatched().file(FILE, before).up()?;
    let servers = lab.hosts.clone();
    let worker = invite_host(ctx, &mut lab, "--worker --pool gpu")?;
    expect_node(ctx, &servers[0], &worker, Some("a100"), &[])?;

    let refresh = |server: &Host| {
        server.write(FILE, format!("pools.gpu.taints = ['{GPU_TAINT}']\n"))?;
        server.shell("systemctl restart muster")?;
        wait_for(ctx, server, "muster health --ready", 60)
    };
    servers[..2].iter().try_for_each(refresh)?;
    servers[2].shell("systemctl stop muster")?;
    ctx.throughout(30, || {
        let node = read_node(&servers[0], &worker)?;
        let is_unchanged = node["metadata"]["labels"]["example.com/gpu"] == "a100"
            && !node["spec"]["taints"].to_string().contains("example.com/gpu");
        ensure!(is_unchanged, "the worker has changed before the last server: {node}");
        Ok(())
    })?;

    refresh(&servers[2])?;
    expect_node(ctx, &servers[0], &worker, None, &[GPU_TAINT])
}
