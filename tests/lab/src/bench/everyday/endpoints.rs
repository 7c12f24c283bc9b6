//! Times how soon a dead agent's pods leave 300 Services in 100 namespaces.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use muster_core::types::brief;
use muster_sys::edge::clock;
use serde_json::{Value, json};

use super::{Figures, Row, Side};
use crate::bench::group::api::Api;
use crate::host::Host;
use crate::scenarios::Context;

const NAMESPACES: u8 = 100;
const SERVICES_IN_EACH: u8 = 3;
/// An annotation of this length brings a pod to the size of a real one.
const FILLER_BYTES: usize = 5_000;

pub(super) fn measure(ctx: &mut Context, figures: &mut Figures) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).default_waits().unwatched().up()?;
    let with_role = |role: &str| {
        let has_role = |host: &&Host| host.status().is_some_and(|status| status.node.role == role);
        lab.hosts.iter().find(has_role).with_context(|| format!("no {role}"))
    };
    let (server, agent) = (with_role("server")?, with_role("agent")?);
    let api = Api::new(lab.net(), server)?;

    for space in 0..NAMESPACES {
        api.create(server, "api/v1/namespaces", &json!({ "metadata": { "name": format!("team{space}") } }))?;
        for number in 1..=SERVICES_IN_EACH {
            create_service(&api, [server, agent], space, number)?;
        }
    }
    let count_ready = || -> Result<usize> {
        let slices = api.list_at(server, "apis/discovery.k8s.io/v1/endpointslices")?;
        let endpoints = slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
        Ok(endpoints
            .filter(|one| one["nodeName"] == agent.name && one["conditions"]["ready"] == true)
            .count())
    };
    let all = usize::from(NAMESPACES) * usize::from(SERVICES_IN_EACH);
    ensure!(count_ready()? == all, "the agent does not have {all} ready endpoints");

    agent.power_cut()?;
    let cut_at = clock::wall_milliseconds();
    figures.time(Row::Endpoints, Side::Muster, || {
        ctx.until_every(Duration::from_millis(500), "the agent has no ready endpoint", 60, || {
            Ok(matches!(count_ready(), Ok(0)).then_some(()))
        })
    })?;
    print_steps(&lab.hosts, &agent.name, cut_at)
}

/// Prints what the servers have logged about the dead machine, in seconds since the cut.
fn print_steps(hosts: &[Host], dead: &str, cut_at: i64) -> Result<()> {
    for host in hosts {
        let log = String::from_utf8(host.read("/var/lib/muster/decisions.jsonl").unwrap_or_default())?;
        for entry in log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
            let at = entry["unix_ms"].as_i64().unwrap_or_default();
            if entry["subject"] == dead && at >= cut_at {
                let seconds = Duration::from_millis(at.abs_diff(cut_at)).as_secs_f64();
                let detail = brief(entry["detail"].as_str().unwrap_or_default());
                eprintln!("{seconds:7.1} s  {}: {detail}", host.name);
            }
        }
    }
    Ok(())
}

/// A Service with a pod on each host. The first host is a server.
fn create_service(api: &Api, hosts: [&Host; 2], space: u8, number: u8) -> Result<()> {
    let (server, name) = (hosts[0], format!("web{number}"));
    let namespace = format!("namespaces/team{space}");

    let mut endpoints = Vec::new();
    for host in hosts {
        let pod = json!({
            "kind": "Pod",
            "metadata": { "name": format!("{name}-{}", host.name), "annotations": { "filler": "x".repeat(FILLER_BYTES) } },
            "spec": { "nodeName": host.name },
            "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        let pod = api.create(server, &format!("api/v1/{namespace}/pods"), &pod)?;
        endpoints.push(json!({
            "addresses": [format!("10.{}.{space}.{number}", 100 + host.index)], "nodeName": host.name,
            "conditions": { "ready": true, "serving": true }, "targetRef": { "uid": pod["metadata"]["uid"] },
        }));
    }

    let labels = json!({
        "kubernetes.io/service-name": name,
        "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
    });
    let slice = json!({ "kind": "EndpointSlice", "metadata": { "name": name, "labels": labels }, "endpoints": endpoints });
    api.create(server, &format!("apis/discovery.k8s.io/v1/{namespace}/endpointslices"), &slice)?;
    let service = json!({ "kind": "Service", "metadata": { "name": name } });
    api.create(server, &format!("api/v1/{namespace}/services"), &service).map(drop)
}
