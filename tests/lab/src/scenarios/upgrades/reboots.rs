//! Rolling reboots that meet obstacles.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::pods::volumes::{patch, post, send};
use crate::scenarios::workload::pods_on;
use crate::setup::images::TEST_IMAGE;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "reboot-operators",
        "a blocked reboot evicts no pod and lifts only its own cordon; budgets like Longhorn's and CloudNativePG's give way to a rolling reboot",
        operators,
    ),
    Scenario::new(
        "reboot-shared-budget",
        "two pods of one budget can run nowhere else: the reboot is held, and no other pod is evicted",
        shared_budget,
    ),
    Scenario::new(
        "reboot-overdue",
        "an agent does not return from its reboot: an alarm, a free lock and no further reboot, also after Muster restarts",
        overdue,
    )
    .long(),
];

const BUDGETS: &str = "apis/policy/v1/namespaces/default/poddisruptionbudgets";

/// The server, and the two agents.
pub(super) fn list_by_role(lab: &Lab) -> Result<(&Host, [&Host; 2])> {
    let (servers, agents): (Vec<_>, Vec<_>) = lab.hosts.iter().partition(|host| role(host) == "server");
    Ok((servers.first().copied().context("a server")?, agents.try_into().ok().context("two agents")?))
}

fn read(server: &Host, path: &str) -> Result<Value> {
    Ok(serde_json::from_str(&server.shell(&format!("kubectl get --raw '/api/v1/{path}'"))?)?)
}

fn is_cordoned(server: &Host, host: &Host) -> Result<bool> {
    Ok(read(server, &format!("nodes/{}", host.name))?["spec"]["unschedulable"] == true)
}

/// The name of the Node that Muster drains or reboots.
pub(super) fn find_drained(server: &Host) -> Result<Option<String>> {
    let nodes = read(server, "nodes?labelSelector=muster.internal/cordoned")?;
    Ok(nodes["items"][0]["metadata"]["name"].as_str().map(str::to_owned))
}

/// Starts the pod `APP-HOST`. It has a controller, which does not replace it.
fn start_pod(ctx: &Context, server: &Host, host: &Host, app: &str, mut labels: Value) -> Result<()> {
    let name = format!("{app}-{}", host.name);
    labels["name"] = json!(name);
    let uid = read(server, "namespaces/default")?["metadata"]["uid"].take();
    let owner =
        json!({ "apiVersion": "v1", "kind": "Namespace", "name": "default", "uid": uid, "controller": true });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": { "name": name, "labels": labels, "ownerReferences": [owner] },
        "spec": {
            "nodeName": host.name, "terminationGracePeriodSeconds": 1,
            "containers": [{ "name": "sleeps", "image": TEST_IMAGE }],
        },
    });
    post(server, "namespaces/default/pods", &pod)?;

    // No budget protects a pod that is still pending.
    ctx.until(&format!("{name} runs"), 30, || {
        let pod = read(server, &format!("namespaces/default/pods/{name}"))?;
        Ok((!ctx.binaries.real || pod["status"]["phase"] == "Running").then_some(()))
    })
}

fn protect(server: &Host, pod: &str) -> Result<()> {
    keep_one_of(server, pod, &json!({ "name": pod }))
}

fn keep_one_of(server: &Host, budget: &str, labels: &Value) -> Result<()> {
    let budget = json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": budget },
        "spec": { "minAvailable": 1, "selector": { "matchLabels": labels } },
    });
    post(server, BUDGETS, &budget)
}

fn lift_budget(server: &Host, pod: &str) -> Result<()> {
    send(server, "-X DELETE -H 'Content-Type: application/json'", &format!("{BUDGETS}/{pod}"), &json!({}))
}

/// Starts the pods of an application, of CloudNativePG and of Longhorn, with the operators' budgets.
fn start_workloads(ctx: &Context, server: &Host, host: &Host) -> Result<()> {
    let instance = json!({ "cnpg.io/cluster": host.name, "cnpg.io/podRole": "instance" });
    start_pod(ctx, server, host, "writer", json!({}))?;
    start_pod(ctx, server, host, "primary", instance.clone())?;
    start_pod(ctx, server, host, "replica", instance)?;
    start_pod(ctx, server, host, "manager", json!({ "longhorn.io/component": "instance-manager" }))?;
    ["primary", "manager"].iter().try_for_each(|app| protect(server, &format!("{app}-{}", host.name)))
}

/// Plays CloudNativePG, then Longhorn. Each lifts its budget once the Node is cordoned and another pod has left it.
fn give_way(ctx: &Context, server: &Host, host: &Host) -> Result<()> {
    for (protected, awaited) in [("primary", "replica"), ("manager", "writer")] {
        let (protected, awaited) = (format!("{protected}-{}", host.name), format!("{awaited}-{}", host.name));
        ctx.until(&format!("{} is cordoned, and {awaited} has left", host.name), 60, || {
            Ok((is_cordoned(server, host)? && !pods_on(server, host)?.contains(&awaited)).then_some(()))
        })?;
        ensure!(pods_on(server, host)?.contains(&protected), "{protected} was ended against its budget");
        lift_budget(server, &protected)?;
    }
    Ok(())
}

pub(super) fn await_shutdown(ctx: &Context, host: &Host) -> Result<()> {
    ctx.until(&format!("{} goes down", host.name), 90, || Ok(host.running().is_none().then_some(())))
}

fn operators(ctx: &mut Context) -> Result<()> {
    let drain_seconds = if ctx.binaries.real { 60 } else { 15 };
    let settings = format!("[host]\nreboots = \"in-turn\"\n[healing]\ndrain-s = {drain_seconds}\n");
    let lab = ctx
        .cluster()
        .servers(1)
        .agents(2)
        .default_waits()
        .file("/etc/muster/conf.d/70-drains.toml", settings)
        .up()?;
    let (server, agents) = list_by_role(&lab)?;
    let [plain, cordoned_by_hand] = agents;
    patch(
        server,
        &format!("nodes/{}", cordoned_by_hand.name),
        &json!({ "spec": { "unschedulable": true } }),
    )?;
    for agent in agents {
        start_workloads(ctx, server, agent)?;
        start_pod(ctx, server, agent, "single", json!({}))?;
        protect(server, &format!("single-{}", agent.name))?;
        agent.stay_off_after_reboot()?;
    }

    agents.iter().try_for_each(|agent| agent.shell("touch /run/reboot-required").map(drop))?;
    ctx.until("Muster cordons an agent", 90, || Ok(is_cordoned(server, plain)?.then_some(())))?;
    let health = server.is_unhealthy("--all")?;
    ensure!(health.contains("operation-pending"), "{health}");
    let held = ctx.until("both reboots are held, and Muster has lifted its cordons", 90, || {
        let mut held = server.status().unwrap_or_default().why;
        held.retain(|why| why.rule == "reboot-held");
        Ok(if held.len() == 2 && find_drained(server)?.is_none() { held.pop() } else { None })
    })?;
    ensure!(!held.next.contains("forced"), "the advice is unsafe: {}", held.next);
    ctx.fact("held", format!("{}. {}", held.detail, held.next));
    let check_cordons = || {
        ensure!(!is_cordoned(server, plain)?, "Muster's cordon has stayed");
        ensure!(is_cordoned(server, cordoned_by_hand)?, "an operator's cordon was lifted");
        Ok(())
    };
    check_cordons()?;
    for agent in agents {
        let pods = pods_on(server, agent)?;
        ensure!(pods.len() == 5, "a reboot that cannot happen has left only {pods:?}");
        lift_budget(server, &format!("single-{}", agent.name))?;
    }

    // A restart skips the five minutes until the next attempt.
    server.shell("systemctl restart muster")?;
    let (began, mut waiting) = (Instant::now(), agents.to_vec());
    while !waiting.is_empty() {
        let next = ctx.until("the next agent is drained", 120, || {
            let drained = find_drained(server)?;
            Ok(waiting.iter().position(|agent| Some(&agent.name) == drained.as_ref()))
        })?;
        let agent = waiting.remove(next);
        give_way(ctx, server, agent)?;
        await_shutdown(ctx, agent)?;
        let left = pods_on(server, agent)?;
        ensure!(left.is_empty(), "{} rebooted with the pods {left:?}", agent.name);
        agent.start()?;
    }
    ctx.until("the last turn is over", 90, || Ok(find_drained(server)?.is_none().then_some(())))?;
    ctx.fact_seconds("rebooted_seconds", began);
    check_cordons()?;
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn shared_budget(ctx: &mut Context) -> Result<()> {
    let settings = "[host]\nreboots = \"in-turn\"\n[healing]\ndrain-s = 10\n";
    let lab = ctx.cluster().servers(1).agents(1).file("/etc/muster/conf.d/70-drains.toml", settings).up()?;
    let find = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).context("a role is missing");
    let server = find("server")?;
    let agent = find("agent")?;
    let twins = json!({ "app": "twins" });
    start_pod(ctx, server, agent, "bystander", json!({}))?;
    start_pod(ctx, server, agent, "first", twins.clone())?;
    start_pod(ctx, server, agent, "second", twins.clone())?;
    keep_one_of(server, "twins", &twins)?;

    agent.shell("touch /run/reboot-required")?;
    let held = ctx.says(server, "reboot-held", 120)?;
    ctx.fact("held", held.detail.to_string());

    let mut pods = Vec::from_iter(pods_on(server, agent)?);
    pods.sort();
    let expected = ["bystander", "second"].map(|app| format!("{app}-{}", agent.name));
    ensure!(pods == expected, "a reboot that cannot happen has left {pods:?}");
    Ok(())
}

fn overdue(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).agents(2).up()?;
    let (server, [lost, next]) = list_by_role(&lab)?;
    for agent in [lost, next] {
        agent.stay_off_after_reboot()?;
    }
    let order_reboot = |ctx: &Context, host: &Host| {
        let command = format!("muster reboot {} --yes", host.name);
        ctx.until("the reboot is ordered", 60, || Ok(server.shell(&command).ok()))
    };
    order_reboot(ctx, lost)?;
    await_shutdown(ctx, lost)?;
    let went_down = Instant::now();
    order_reboot(ctx, next)?;

    ctx.says(server, "reboot-overdue", 220)?;
    ctx.fact_seconds("alarm_seconds", went_down);
    let health = server.is_unhealthy("--all")?;
    ensure!(health.contains("reboot-overdue"), "{health}");
    let waited = server.inside(&["muster", "reboot", &next.name, "--yes", "--wait"], ctx.limit(40))?;
    ensure!(!waited.success() && waited.stderr.contains("has not come back"), "{}", waited.stderr);

    // Each change restarts Muster, which must not give the lock back to the lost machine.
    for minutes in [30, 20] {
        let command = format!("muster config set backup.every-min {minutes} --yes");
        let changed = server.inside(&["sh", "-c", &command], ctx.limit(90))?;
        ensure!(changed.success(), "{command}: {}{}", changed.stdout, changed.stderr);
    }
    let advice = ctx.says(server, "reboot-overdue", 30)?.next;
    ctx.until("an agent raises the alarm, too", 150, || {
        Ok(next.shell("muster health --all; true")?.contains("reboot-overdue").then_some(()))
    })?;
    ensure!(next.running().is_some() && !is_cordoned(server, next)?, "the reboots have not stopped");

    server.shell(advice.split_once("destroyed: ").context("the advice has a command")?.1)?;
    await_shutdown(ctx, next)?;
    next.start()?;
    ctx.until("the next agent takes pods again", 120, || Ok((!is_cordoned(server, next)?).then_some(())))
}
