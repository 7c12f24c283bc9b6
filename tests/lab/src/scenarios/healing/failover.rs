//! A dead machine's pods leave their Services, and a living one's never do. `cargo lab bench failover` has the
//! same with real pods and a visitor.

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

use crate::false_alarms::{FalseAlarm, count_marks};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::upgrades::mixed::find_released;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "failover",
        "no false alarm marks a pod; the pods of a dead worker and of a dead server leave their Service",
        mark,
    )
    .stand_in_only("it creates the pods and their endpoints itself")
    .long(),
    Scenario::new(
        "failover-older",
        "a cluster of 0.6.0 gets fast failover only with the command that the doctor names",
        keep_older_behaviour,
    )
    .with_released(RELEASE_WITHOUT_FAILOVER),
];

const RELEASE_WITHOUT_FAILOVER: &str = "ff47d47";

fn create(server: &Host, object: &Value) -> Result<()> {
    server.write("/root/object.json", object.to_string())?;
    server.shell("kubectl create -f /root/object.json").map(drop)
}

fn read(server: &Host, what: &str) -> Result<Value> {
    Ok(serde_json::from_str(&server.shell(&format!("kubectl get {what} -o json"))?)?)
}

/// The Service `web`, with a pod on each machine that has that machine's name.
fn create_service(lab: &Lab, server: &Host) -> Result<()> {
    let mut endpoints = Vec::new();
    for host in &lab.hosts {
        let pod = json!({
            "kind": "Pod", "metadata": { "name": host.name }, "spec": { "nodeName": host.name },
            "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        create(server, &pod)?;
        let uid = read(server, &format!("pod {}", host.name))?["metadata"]["uid"].take();
        endpoints.push(json!({
            "addresses": [format!("10.42.{}.5", host.index)], "nodeName": host.name,
            "conditions": { "ready": true, "serving": true }, "targetRef": { "uid": uid },
        }));
    }
    let labels = json!({
        "kubernetes.io/service-name": "web",
        "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
    });
    let slice = json!({ "kind": "EndpointSlice", "metadata": { "name": "web", "labels": labels }, "endpoints": endpoints });
    create(server, &slice)?;
    create(server, &json!({ "kind": "Service", "metadata": { "name": "web" } }))
}

fn await_endpoints(ctx: &Context, server: &Host, wanted: [bool; 4]) -> Result<()> {
    ctx.until(&format!("the endpoints' readiness is {wanted:?}"), 40, || {
        let Ok(slice) = read(server, "endpointslices web") else { return Ok(None) };
        let ready = [0, 1, 2, 3].map(|index| slice["endpoints"][index]["conditions"]["ready"] == true);
        Ok((ready == wanted).then_some(()))
    })
}

fn mark(ctx: &mut Context) -> Result<()> {
    let make_worker = |host: &Host| match host.index {
        4 => host.write("/etc/muster/conf.d/60-worker.toml", "role = \"agent\"\n"),
        _ => Ok(()),
    };
    let lab = ctx.cluster().servers(3).agents(1).default_waits().each(make_worker).up()?;
    let [server, other, victim, worker] = &lab.hosts[..] else { bail!("four hosts") };
    create_service(&lab, server)?;

    // Busy processors would slow down the other scenarios.
    for alarm in FalseAlarm::ALL.into_iter().filter(|alarm| *alarm != FalseAlarm::BusyProcessors) {
        alarm.play(&lab, victim, other)?;
        ctx.formed(&lab, &lab.hosts, 3, 120)?;
        ensure!(count_marks(&lab) == 0, "{alarm:?} has marked pods");
    }

    worker.power_cut()?;
    await_endpoints(ctx, server, [true, true, true, false])?;
    worker.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;

    victim.power_cut()?;
    await_endpoints(ctx, server, [true, true, false, false])?;
    let condition = &read(server, &format!("pod {}", victim.name))?["status"]["conditions"][0];
    ensure!(condition["status"] == "False", "the pod has the condition {condition}");
    ensure!(count_marks(&lab) > 0, "no log names the marks");
    ctx.until("an Event names the pod", 40, || {
        let events = server.shell("kubectl get --raw /api/v1/events").unwrap_or_default();
        Ok(events.contains(&format!("leave their Services: default/{}", victim.name)).then_some(()))
    })
}

fn keep_older_behaviour(ctx: &mut Context) -> Result<()> {
    const PROGRAM: &str = "/usr/local/bin/muster";
    const COMMAND: &str = "muster config set healing.fast-failover on";
    let old = std::fs::read(find_released(RELEASE_WITHOUT_FAILOVER)?)?;
    let lab = ctx.cluster().each(|host| host.write_mode(PROGRAM, &old, 0o755)).up()?;
    let server = &lab.hosts[0];
    server.write_mode(PROGRAM, std::fs::read(&ctx.binaries.muster)?, 0o755)?;
    server.shell("systemctl restart muster")?;

    let await_state = |is_on: bool| {
        ctx.until(&format!("fast failover is on: {is_on}"), 60, || {
            let status: Value =
                serde_json::from_str(&server.status_text().unwrap_or_default()).unwrap_or_default();
            Ok((status["fast_failover"] == is_on).then_some(()))
        })?;
        let said = Vec::from_iter(server.shell("muster doctor; true")?.split_whitespace()).join(" ");
        ensure!(said.contains(COMMAND) != is_on, "the doctor says: {said}");
        Ok(())
    };
    await_state(false)?;
    ctx.until(COMMAND, 60, || Ok(server.shell(&format!("{COMMAND} --yes --no-wait")).ok()))?;
    await_state(true)
}
