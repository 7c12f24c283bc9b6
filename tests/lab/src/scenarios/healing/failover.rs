//! A dead machine's pods leave their Services, and a living one's never do. `cargo lab bench failover` has the
//! same with real pods and a visitor.

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

use crate::false_alarms::{FalseAlarm, count_marks};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "failover",
    "no false alarm marks a pod; the pods of a dead worker and of a dead server leave their Service",
    mark,
)
.stand_in_only("it creates the pods and their endpoints itself")
.long()];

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
