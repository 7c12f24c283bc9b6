//! A database on a local volume, while its machine changes its role.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::heal::{FILLED, NOTICED, role, voters};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::scenarios::pods::volumes::post;
use crate::workloads::Workloads;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "heal-local-volume",
    "the only spare runs a database on its own disk, and the servers are tainted: promoted and demoted, it never stops",
    change_roles,
)
.long()];

/// From k3s's manual.
const SERVERS_TAINT: &str = "CriticalAddonsOnly=true:NoExecute";

fn change_roles(ctx: &mut Context) -> Result<()> {
    // Kubernetes keeps its own waits: a Node that is not Ready takes its pods out of their Services.
    let flags = ctx.conf().render_server_flags();
    let settings =
        format!("[healing]\ngrace-s = 5\n\n[k3s.server-config]\nnode-taint = [\"{SERVERS_TAINT}\"]\n{flags}");
    let cluster = ctx.cluster().servers(3).agents(1).default_waits().with_workloads();
    let lab = cluster.file("/etc/muster/conf.d/90-taint.toml", settings).up()?;
    let (servers, agents): (Vec<&Host>, Vec<&Host>) =
        lab.hosts.iter().partition(|host| role(host) == "server");
    let (dead, server, spare) = (servers[0], servers[1], agents[0]);
    let rest = without(&lab, dead);

    let workloads = start_database(ctx, server, spare)?;
    let pod = describe_pod(server, spare)?;
    let session = workloads.as_ref().map(Workloads::begin_session).transpose()?;

    dead.power_cut()?;
    let began = Instant::now();
    let is_promoted = |names: &[String]| names.len() == 3 && names.contains(&spare.name);
    voters(ctx, &rest, &is_promoted, "the spare votes", NOTICED + FILLED)?;
    ctx.fact_seconds("promoted_seconds", began);
    ctx.until("the spare reports its weakened taint", 60, || {
        Ok(spare.status_text().filter(|text| text.contains("taint-weakened")))
    })?;
    let taints = list_taints(server, spare)?;
    ensure!(taints == ["PreferNoSchedule"], "its pod could not start again under {taints:?}");
    ctx.formed(&lab, &rest, 3, 60)?;
    ensure!(describe_pod(server, spare)? == pod, "the promotion has restarted the database");
    if let Some(session) = session {
        ctx.fact("rows_in_promotion", session.end()?);
    }

    // The healer is an older server, and is the one that remains.
    let session = workloads.as_ref().map(Workloads::begin_session).transpose()?;
    server.shell("muster config set servers 1 --yes")?;
    ctx.formed(&lab, &rest, 1, 2 * (NOTICED + FILLED))?;
    ensure!(role(spare) == "agent", "{} was not demoted", spare.name);
    let server = rest.iter().find(|host| role(host) == "server").context("no server is left")?;
    ensure!(describe_pod(server, spare)? == pod, "the demotion has restarted the database");
    ensure!(list_taints(server, spare)?.is_empty(), "an agent has kept the servers' taint");
    if let Some((session, workloads)) = session.zip(workloads) {
        ctx.fact("rows_in_demotion", session.end()?);
        ctx.fact("committed_rows", workloads.verify(std::slice::from_ref(spare), ctx.limit(40))?);
    }
    Ok(())
}

/// The stand-in runs no pods, so it gets only the objects.
fn start_database(ctx: &Context, server: &Host, host: &Host) -> Result<Option<Workloads>> {
    if ctx.binaries.real {
        let workloads = Workloads::start_on(server, host)?;
        workloads.verify(std::slice::from_ref(host), ctx.limit(40))?;
        return Ok(Some(workloads));
    }

    let on_host = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [host.name] });
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "postgres" },
        "spec": {
            "claimRef": { "namespace": "default", "name": "postgres" },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [on_host] }] } },
        },
    });
    let owner = json!({ "kind": "StatefulSet", "name": "postgres", "controller": true });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "postgres-0", "ownerReferences": [owner] },
        "spec": { "nodeName": host.name, "volumes": [{ "persistentVolumeClaim": { "claimName": "postgres" } }] },
    });
    post(server, "persistentvolumes", &volume)?;
    post(server, "namespaces/default/pods", &pod)?;
    Ok(None)
}

/// The uid of the database's pod, and the ID of its container.
fn describe_pod(server: &Host, host: &Host) -> Result<[Value; 2]> {
    let list: Value =
        serde_json::from_str(&server.shell("kubectl get --raw /api/v1/namespaces/default/pods")?)?;
    let is_database = |pod: &&Value| {
        pod["spec"]["nodeName"] == host.name
            && pod["metadata"]["name"].as_str().is_some_and(|name| name.starts_with("postgres"))
    };
    let pod = list["items"].as_array().into_iter().flatten().find(is_database);
    let pod = pod.context("the database has no pod")?;
    Ok([pod["metadata"]["uid"].clone(), pod["status"]["containerStatuses"][0]["containerID"].clone()])
}

/// The effects with which a host's Node has the servers' taint.
fn list_taints(server: &Host, host: &Host) -> Result<Vec<String>> {
    let node: Value =
        serde_json::from_str(&server.shell(&format!("kubectl get node {} -o json", host.name))?)?;
    let taints = node["spec"]["taints"].as_array().into_iter().flatten();
    let ours = taints.filter(|taint| taint["key"] == "CriticalAddonsOnly");
    Ok(ours.filter_map(|taint| taint["effect"].as_str().map(str::to_owned)).collect())
}
