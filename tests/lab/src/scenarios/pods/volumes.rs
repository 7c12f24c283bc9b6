//! Workloads of a machine that is gone: Kubernetes keeps their volumes until the machine is declared gone. And
//! workloads that a machine cannot give up.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::faults::{Fault, Kind};
use crate::host::Host;
use crate::pods;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::scenarios::healing::heal::{FILLED, NOTICED, role, voters};
use crate::scenarios::workload::{attach_volume, start_pod};
use crate::setup::images::TEST_IMAGE;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "volumes-of-a-dead-agent",
        "an agent loses its power: nothing is taken from it until a person says that it is destroyed, and it may come back after that",
        dead_agent,
    ),
    Scenario::new(
        "volumes-of-a-silent-server",
        "a server with a pod on shared storage is cut off and replaced: the pod starts nowhere else, and the Node keeps a person's marks",
        silent_server,
    ).after("heal-paused"),
    Scenario::new(
        "budgets",
        "a pod that returns holds no reboot; a disruption budget holds a reboot, remove and uninstall, until a flag overrides it",
        budgets,
    ).long().real_only("the stand-in has no controllers"),
];

const TAINT: &str = "node.kubernetes.io/out-of-service";

pub(crate) fn send(server: &Host, how: &str, path: &str, body: &Value) -> Result<()> {
    let base = if path.starts_with("apis/") { "" } else { "api/v1/" };
    let tls = "/var/lib/rancher/k3s/server/tls";
    let curl = format!(
        "curl -sf -m 10 --cacert {tls}/server-ca.crt --cert {tls}/client-admin.crt --key {tls}/client-admin.key"
    );
    server.shell(&format!("{curl} {how} --data '{body}' https://127.0.0.1:6443/{base}{path}")).map(drop)
}

pub(crate) fn post(server: &Host, path: &str, body: &Value) -> Result<()> {
    send(server, "-H 'Content-Type: application/json'", path, body)
}

pub(crate) fn patch(server: &Host, path: &str, body: &Value) -> Result<()> {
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
    server.refuses(&say).context("a machine that lives is called destroyed")?;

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
    let read = |object: &str| -> Result<Value> {
        Ok(serde_json::from_str(&server.shell(&format!("kubectl get {object} -o json"))?)?)
    };
    let node = format!("node {}", silent.name);

    start_writer_on_shared_storage(ctx, server, silent)?;
    let taint = json!({ "key": "lab.invalid/own", "effect": "NoSchedule" });
    let marks = json!({
        "metadata": { "labels": { "lab.invalid/disk": "own" } },
        "spec": { "unschedulable": true, "taints": [taint] },
    });
    patch(server, &format!("nodes/{}", silent.name), &marks)?;
    let writer = read("pod shared-0")?["metadata"]["uid"].clone();

    let others = lab.hosts.iter().map(|host| host.index).filter(|index| *index != silent.index);
    let links = others.flat_map(|other| [(silent.index, other), (other, silent.index)]);
    lab.set_faults(&links.map(|(from, to)| Fault { from, to, kind: Kind::Cut }).collect::<Vec<_>>())?;
    let is_replaced = |names: &[String]| names.len() == 3 && !names.contains(&silent.name);
    voters(ctx, &without(&lab, silent), &is_replaced, "the agent votes in its place", NOTICED + FILLED)?;
    ctx.until("muster why names the command that frees it", 30, || {
        let command = format!("recover --destroyed {}", silent.name);
        Ok(server.shell("muster why").ok().filter(|why| why.contains("volumes") && why.contains(&command)))
    })?;

    // Kubernetes deletes the pods of a missing Node within a minute.
    ctx.throughout(if ctx.binaries.real { 70 } else { 1 }, || {
        ensure!(read("pod shared-0")?["metadata"]["uid"] == writer, "its pod was started a second time");
        Ok(())
    })?;

    let rows_before_return = list_rows(silent).len();
    if ctx.binaries.real {
        ctx.until("the first pod still writes", 5, || {
            Ok((list_rows(silent).len() > rows_before_return).then_some(()))
        })?;
    }

    lab.heal()?;
    ctx.formed(&lab, &lab.hosts, 3, 240)?;
    let back = read(&node)?;
    let has_taint = back["spec"]["taints"].as_array().is_some_and(|taints| taints.contains(&taint));
    let labels = &back["metadata"]["labels"];
    ensure!(
        has_taint && back["spec"]["unschedulable"] == true && labels["lab.invalid/disk"] == "own",
        "its Node has lost a person's marks: {back}"
    );
    ensure!(labels["node-role.kubernetes.io/etcd"].is_null(), "the agent's Node has a server's labels");

    if ctx.binaries.real {
        let second_began = ctx.until("the evicted pod writes on another machine", 60, || {
            Ok(without(&lab, silent).iter().flat_map(list_rows).min())
        })?;
        ctx.throughout(3, || {
            ensure!(
                list_rows(silent).iter().all(|row| *row <= second_began),
                "two pods have written at the same time"
            );
            Ok(())
        })?;
        ctx.fact("rows_of_first_pod", list_rows(silent).len());

        let writers = server
            .shell("kubectl -n kube-system get lease muster -o jsonpath={..manager} --show-managed-fields")?;
        ensure!(writers == "muster", "the API knows Muster as {writers}");
    }
    Ok(())
}

/// The seconds in which `shared-0` has written on this host. All hosts share one clock.
fn list_rows(host: &Host) -> Vec<u64> {
    let rows = host.read("/srv/shared/rows").unwrap_or_default();
    String::from_utf8_lossy(&rows).lines().filter_map(|row| row.parse().ok()).collect()
}

/// Starts the pod `shared-0`. Like NFS, its volume needs no attachment, and every machine may mount it.
fn start_writer_on_shared_storage(ctx: &Context, server: &Host, host: &Host) -> Result<()> {
    let labels = json!({ "app": "shared" });
    let command = ["sh", "-c", "while date +%s >> /shared/rows; do sleep 1; done"];
    let mut spec = json!({
        "containers": [{ "name": "main", "image": TEST_IMAGE, "command": command, "volumeMounts": [{ "name": "data", "mountPath": "/shared" }] }],
        "terminationGracePeriodSeconds": 1,
        "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "shared" } }],
    });
    if !ctx.binaries.real {
        spec["nodeName"] = json!(host.name);
        let pod =
            json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "shared-0" }, "spec": spec });
        return post(server, "namespaces/default/pods", &pod);
    }

    let (modes, size) = (json!(["ReadWriteMany"]), json!({ "storage": "1Gi" }));
    let directory = json!({ "path": "/srv/shared", "type": "DirectoryOrCreate" });
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "shared" },
        "spec": { "accessModes": modes, "capacity": size, "hostPath": directory },
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": "shared" },
        "spec": { "accessModes": modes, "resources": { "requests": size }, "storageClassName": "", "volumeName": "shared" },
    });
    spec["nodeSelector"] = labels.clone();
    // Kubernetes evicts it after seconds, and must still wait for its end.
    spec["tolerations"] = pods::web_pod("shared", "")["spec"]["tolerations"].take();
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "shared" },
        "spec": { "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": spec } },
    });

    server.shell(&format!("kubectl label node {} app=shared", host.name))?;
    pods::apply(server, &[volume, claim, set])?;
    ctx.until("the pod writes", 60, || Ok(list_rows(host).pop()))?;
    server.shell("kubectl label nodes --all --overwrite app=shared").map(drop)
}

/// A Deployment whose only pod has a local volume on the host, and a budget that protects it.
fn last_replica(host: &Host) -> Result<[Value; 4]> {
    let path = "/var/lib/rancher/k3s/storage/pvc-1_default_ledger";
    host.shell(&format!("mkdir -p {path}"))?;
    let (modes, size) = (json!(["ReadWriteOnce"]), json!({ "storage": "1Gi" }));
    let here = json!({ "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": [host.name] }] });
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "pvc-1" },
        "spec": {
            "accessModes": modes, "capacity": size, "hostPath": { "path": path },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [here] } },
        },
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": "ledger" },
        "spec": { "accessModes": modes, "resources": { "requests": size }, "storageClassName": "", "volumeName": "pvc-1" },
    });
    let mut user = pods::deployment("last-replica", 1, "");
    user["spec"]["template"]["spec"]["volumes"] =
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "ledger" } }]);
    let budget = json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": "keep-one" },
        "spec": { "minAvailable": 1, "selector": user["spec"]["selector"] },
    });
    Ok([volume, claim, user, budget])
}

fn budgets(ctx: &mut Context) -> Result<()> {
    let settings = "[host]\nreboots = \"in-turn\"\n[healing]\ndrain-s = 10\n";
    let lab = ctx
        .cluster()
        .servers(1)
        .agents(1)
        .default_waits()
        .file("/etc/muster/conf.d/70-drains.toml", settings)
        .up()?;
    let with_role = |wanted| lab.hosts.iter().find(|host| role(host) == wanted).context(wanted);
    let (server, agent) = (with_role("server")?, with_role("agent")?);
    let runs = |app: &str| server.shell(&format!("kubectl rollout status deployment/{app} --timeout 180s"));
    let is_uncordoned = |ctx: &Context| {
        let cordon = format!("kubectl get node {} -o 'jsonpath={{.spec.unschedulable}}'", agent.name);
        ctx.until("the agent takes pods again", 60, || Ok(server.shell(&cordon)?.is_empty().then_some(())))
    };

    let mut pinned = pods::deployment("pinned", 1, "");
    pinned["spec"]["template"]["spec"]["nodeName"] = json!(agent.name);
    pods::apply(server, &[pinned])?;
    runs("pinned")?;
    agent.stay_off_after_reboot()?;
    agent.shell("touch /run/reboot-required")?;
    ctx.until("the agent goes down", 30, || Ok(agent.running().is_none().then_some(())))?;
    agent.start()?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    is_uncordoned(ctx)?;

    pods::apply(server, &last_replica(agent)?)?;
    runs("last-replica")?;
    let replica =
        || server.shell("kubectl get pods -l app=last-replica -o 'jsonpath={.items[*].metadata.uid}'");
    let before = replica()?;
    let reboot = server.inside(&["muster", "reboot", &agent.name, "--yes", "--wait"], ctx.limit(40))?;
    ensure!(!reboot.success() && reboot.stderr.contains("keep-one"), "muster reboot: {}", reboot.stderr);
    let held = ctx.says(server, "reboot-held", 30)?.detail;
    server.shell("muster reboot --cancel")?;
    ensure!(
        held.contains("default/last-replica") && held.contains("keep-one") && !held.contains("more"),
        "{held}"
    );
    ctx.fact("reboot", reboot.stderr);

    let remove = format!("muster remove {} --yes", agent.address());
    for (host, command) in [(server, &*remove), (agent, "muster uninstall --yes")] {
        is_uncordoned(ctx)?;
        let done = host.inside(&["sh", "-c", command], ctx.limit(40))?;
        let said = format!("{}{}", done.stdout, done.stderr);
        let names = ["default/last-replica", "keep-one", "default/ledger", "--ignore-budgets"];
        ensure!(!done.success() && names.iter().all(|name| said.contains(name)), "{command}: {said}");
        ctx.fact(command, said);
    }
    is_uncordoned(ctx)?;
    ctx.formed(&lab, &lab.hosts, 1, 30)?;
    ensure!(replica()? == before, "the protected pod was replaced");
    ctx.fact("forced", server.shell(&format!("{remove} --ignore-budgets"))?);
    ensure!(!server.shell("kubectl get nodes -o name")?.contains(&agent.name), "the Node is still there");
    Ok(())
}
