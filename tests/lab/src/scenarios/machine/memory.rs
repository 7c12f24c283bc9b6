//! The kubelet's reserve of memory: who has it, and what it does for a server.

use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::conf::Conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::address::floating::{ADDRESS, SETTINGS};
use crate::scenarios::context::Context;
use crate::scenarios::install::packages::pid;
use crate::scenarios::upgrades::mixed::find_released;
use crate::site::{self, HealthCheck, Visitor};
use crate::writer::Writer;
use crate::{net, pods};

const RELEASE_WITHOUT_RESERVE: &str = "19546a3";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "memory-reserve",
        "an older cluster reserves memory after the command that the doctor names, and only until that is undone",
        follows_cluster,
    )
    .long()
    .with_released(RELEASE_WITHOUT_RESERVE),
    Scenario::new("memory-leak", "a server of 2 GB runs the add-ons and a site; a pod that rereads a large file runs on, one that leaks is ended, and no write fails", ends_leak)
        .real_only("it needs a kubelet"),
    Scenario::new("memory-use", "what a server and an agent use outside their pods: when empty, and with 30 pods and 40 MB of objects", measure_use)
        .nightly()
        .real_only("it needs a kubelet"),
    Scenario::new("memory-told", "the kernel ends a pod that leaks on a server of 1 GB, and muster health tells of it", tells_of_kill)
        .real_only("it needs a kubelet"),
];

pub(crate) const SMALL_SERVER_MIB: u64 = 2_000;
const TINY_SERVER_MIB: u64 = 900;
/// In this time a pod takes more than a small server has.
const LEAK_SECONDS: u32 = 240;
/// Each kubectl takes memory on the server.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const DROP_IN: &str = "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d/00-muster-memory.conf";
const COMMAND: &str = "muster config set host.memory-reserve on";

pub(super) fn has_reserve(host: &Host) -> bool {
    host.read(DROP_IN).is_some_and(|text| String::from_utf8_lossy(&text).contains("kubeReserved"))
}

fn follows_cluster(ctx: &mut Context) -> Result<()> {
    const PROGRAM: &str = "/usr/local/bin/muster";
    let old = std::fs::read(find_released(RELEASE_WITHOUT_RESERVE)?)?;
    let plan = ctx.cluster().configure(|conf| (conf.founders, conf.listed) = (None, vec![net::address(1)]));
    let mut lab = plan.each(|host| host.write_mode(PROGRAM, &old, 0o755)).up()?;
    let server = lab.hosts[0].clone();
    server.write_mode(PROGRAM, std::fs::read(&ctx.binaries.muster)?, 0o755)?;
    server.shell("systemctl restart muster")?;

    let agent = ctx.add_host(&mut lab, 2, "node2")?;
    agent.start()?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;
    ensure!(!lab.hosts.iter().any(has_reserve), "an older cluster has lost capacity");
    let said = server.shell("muster doctor; true")?;
    ensure!(said.contains(COMMAND), "{said}");

    let before = [pid(&server, "k3s.service")?, pid(&agent, "k3s-agent.service")?];
    server.shell(&format!("{COMMAND} --yes --no-wait"))?;
    ctx.until("k3s has restarted with the reserve", 180, || {
        let now = [pid(&server, "k3s.service").ok(), pid(&agent, "k3s-agent.service").ok()];
        let has_restarted =
            now.iter().zip(&before).all(|(now, before)| now.as_ref().is_some_and(|now| now != before));
        Ok((has_restarted && lab.hosts.iter().all(has_reserve)).then_some(()))
    })?;
    ensure!(!server.shell("muster doctor; true")?.contains(COMMAND), "the doctor still advises it");

    ctx.until("the setting is removed", 120, || {
        Ok(server.shell("muster config unset host.memory-reserve --yes --no-wait").ok())
    })?;
    ctx.until("the cluster has its capacity back", 180, || {
        Ok((!lab.hosts.iter().any(has_reserve)).then_some(()))
    })?;
    ctx.formed(&lab, &lab.hosts, 1, 90).map(drop)
}

/// Makes `/proc/meminfo` show this much memory from the next boot on. The caller limits the host's cgroup.
pub(crate) fn show_memory(host: &Host, mib: u64) -> Result<()> {
    const UNIT: &str = "/etc/systemd/system/small-memory.service";
    let (total, free) = (mib * 1_024, mib * 512);
    let text = format!(
        "MemTotal: {total} kB\nMemFree: {free} kB\nMemAvailable: {free} kB\nSwapTotal: 0 kB\nSwapFree: 0 kB\n"
    );
    host.write("/etc/small-memory", text)?;
    host.write(
        UNIT,
        "[Unit]\nBefore=muster.service\n[Service]\nType=oneshot\n\
         ExecStart=mount --bind /etc/small-memory /proc/meminfo\n",
    )?;
    Ok(symlink(UNIT, host.path("/etc/systemd/system/multi-user.target.wants/small-memory.service"))?)
}

/// A server of 2 GB runs the add-ons whose images are given.
fn start_small_server(ctx: &mut Context, mib: u64) -> Result<(Lab, Host)> {
    let has_add_ons = ctx.binaries.can_serve_site() && mib >= SMALL_SERVER_MIB;
    let given = ctx.binaries.add_ons.clone();
    let enable = |conf: &mut Conf| conf.disable.retain(|add_on| !given.contains(&add_on.as_str()));
    let plan = ctx.cluster().default_waits().file(SETTINGS.0, SETTINGS.1).each(|host| show_memory(host, mib));
    let lab = if has_add_ons { plan.with_add_ons().configure(enable) } else { plan }.start()?;
    let server = lab.hosts[0].clone();
    server.cgroup().limit_memory(mib)?;

    ctx.formed(&lab, &lab.hosts, 1, 120)?;
    ensure!(has_reserve(&server), "a new cluster has no reserve");
    ctx.fact("allocatable", read(&server, "node node1", ".status.allocatable.memory")?);
    Ok((lab, server))
}

fn read(server: &Host, object: &str, field: &str) -> Result<String> {
    server.shell(&format!("k3s kubectl get {object} -o 'jsonpath={{{field}}}'"))
}

pub(super) fn ask_kubelet(server: &Host, host: &Host, page: &str) -> Result<Value> {
    let text = server.shell(&format!("k3s kubectl get --raw /api/v1/nodes/{}/proxy/{page}", host.name))?;
    Ok(serde_json::from_str(&text)?)
}

/// Records the working sets of the pods, and of everything else. Returns the latter, in MiB.
fn record_use(ctx: &mut Context, server: &Host, host: &Host, name: &str) -> Result<u64> {
    let node = ask_kubelet(server, host, "stats/summary")?["node"].take();
    let mib = |part: &Value| part["memory"]["workingSetBytes"].as_u64().unwrap_or_default() >> 20;
    let parts = node["systemContainers"].as_array().into_iter().flatten();
    let pods: u64 = parts.filter(|part| part["name"] == "pods").map(mib).sum();

    let system = mib(&node).saturating_sub(pods);
    ctx.fact(&format!("{name}_pods_mib"), pods);
    ctx.fact(&format!("{name}_system_mib"), system);
    Ok(system)
}

/// The load is what a machine of 8 GB may get, and must fit into its reserve.
fn measure_use(ctx: &mut Context) -> Result<()> {
    const MACHINE_MIB: u64 = 8_000;
    /// The kubelet's figures are at most this old.
    const STATS_SECONDS: u64 = 20;

    let plan = ctx.cluster().agents(1).default_waits();
    let plan = plan.configure(|conf| (conf.founders, conf.listed) = (None, vec![net::address(1)]));
    let lab = plan.each(|host| show_memory(host, MACHINE_MIB)).up()?;
    let (server, agent) = (&lab.hosts[0], &lab.hosts[1]);
    let record = |ctx: &mut Context, load: &str| -> Result<()> {
        ctx.throughout(STATS_SECONDS, || Ok(()))?;
        for (role, host) in [("server", server), ("agent", agent)] {
            let used = record_use(ctx, server, host, &format!("{role}_{load}"))?;
            let reserve =
                ask_kubelet(server, host, "configz")?["kubeletconfig"]["kubeReserved"]["memory"].take();
            let reserve: u64 = reserve.as_str().unwrap_or_default().trim_end_matches("Mi").parse()?;
            ensure!(used <= reserve, "the {role} uses {used} MiB, and has a reserve of {reserve} MiB");
        }
        Ok(())
    };
    record(ctx, "empty")?;

    let mut many = pods::deployment("many", 30, "");
    many["spec"]["template"]["spec"]["nodeName"] = agent.name.clone().into();
    pods::apply(server, &[many])?;
    server.shell("k3s kubectl rollout status deployment/many --timeout 280s")?;

    let data = json!({ "text": "x".repeat(20_000) });
    let object = json!({ "metadata": { "generateName": "load-" }, "data": data });
    server.write("/root/object.json", object.to_string())?;
    server.shell(
        "cd /var/lib/rancher/k3s/server/tls && curl -sf --fail-early --cacert server-ca.crt --cert client-admin.crt \
         --key client-admin.key -H 'Content-Type: application/json' -d @/root/object.json \
         'https://127.0.0.1:6443/api/v1/namespaces/default/configmaps?n=[1-2000]' >/dev/null",
    )?;
    record(ctx, "loaded")
}

/// Starts a pod without a limit on this server. It takes 10 MiB each second for so many seconds, and keeps them.
fn start_hungry_pod(ctx: &Context, server: &Host, seconds: u32) -> Result<()> {
    let program = format!(
        "BEGIN {{ mib = \"x\"; while (length(mib) < 1000000) mib = mib mib; \
         while (n < {seconds} * 10) {{ kept[n] = mib n; if (++n % 10 == 0) system(\"sleep 1\") }} \
         print \"full\"; system(\"sleep 9999\") }}"
    );
    let mut spec = pods::web_pod("hungry", "")["spec"].take();
    spec["restartPolicy"] = "Never".into();
    spec["nodeName"] = server.name.clone().into();
    spec["containers"][0]["command"] = json!(["awk", program]);
    spec["containers"][0]["readinessProbe"] = Value::Null;

    let pod = [json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "hungry" }, "spec": spec })];
    ctx.until("the pod is created", 60, || Ok(pods::apply(server, &pod).ok()))
}

/// Lets a pod leak on a server whose memory is limited. Fails if a write through that server fails, or its k3s dies.
/// Returns how the pod ended, and what the writer saw.
pub(crate) fn survive_leak(ctx: &Context, lab: &Lab, server: &Host) -> Result<String> {
    let before = pid(server, "k3s.service")?;
    let client = Writer::start(&lab.net(), server, SocketAddr::new(server.address().parse()?, 6443))?;
    let ended = start_hungry_pod(ctx, server, LEAK_SECONDS).and_then(|()| {
        ctx.until_every(POLL_INTERVAL, "the pod is ended", LEAK_SECONDS.into(), || {
            Ok(read(server, "pod hungry", ".status.phase").is_ok_and(|phase| phase == "Failed").then_some(()))
        })
    });
    let met = client.stop(&lab.hosts)?;
    ended?;

    let cause =
        read(server, "pod hungry", ".status.reason} {.status.containerStatuses[0].state.terminated.reason")?;
    server.shell("k3s kubectl delete pod hungry --wait=false")?;
    ensure!(cause.contains("Evicted") || cause.contains("OOMKilled"), "the pod ended with {cause}");
    ensure!(met.lost.is_empty(), "writes have failed: {:?}", met.lost);
    ensure!(pid(server, "k3s.service")? == before, "k3s has died");
    Ok(format!(
        "{}; none of {} writes failed, and the slowest took {} ms",
        cause.trim(),
        met.writes,
        met.slowest
    ))
}

fn ends_leak(ctx: &mut Context) -> Result<()> {
    let (lab, server) = start_small_server(ctx, SMALL_SERVER_MIB)?;
    let thresholds = &ask_kubelet(&server, &server, "configz")?["kubeletconfig"]["evictionHard"];
    let are_of_k3s = thresholds["memory.available"].is_null() && thresholds["nodefs.available"] == "5%";
    ensure!(are_of_k3s, "the kubelet's thresholds are {thresholds}");

    if ctx.binaries.can_serve_site() {
        ctx.until("the site is created", 60, || Ok(pods::apply(&server, &site::build_objects()).ok()))?;
        let visitor = Visitor::start(&lab.net(), Some(ADDRESS), HealthCheck::Connect)?;
        ctx.until("the site answers", 180, || Ok(visitor.is_served().then_some(())))?;
    } else {
        ctx.skip("the add-ons and the site of memory-leak", "they need --images");
    }
    let states = server.shell("k3s kubectl get pods -A -o json")?;
    let flaw = ["Evicted", "OOMKilled", "Insufficient memory"].into_iter().find(|flaw| states.contains(flaw));
    ensure!(flaw.is_none(), "the pods do not fit: {flaw:?}");
    record_use(ctx, &server, &server, "server")?;

    reread_large_file(ctx, &server)?;
    let outcome = survive_leak(ctx, &lab, &server)?;
    ctx.fact("leak", outcome);
    Ok(())
}

/// The file fills the pods' share with page cache, which the kubelet counts as used.
fn reread_large_file(ctx: &Context, server: &Host) -> Result<()> {
    const SCRIPT: &str = "dd if=/dev/zero of=/data/table bs=1M count=1130 conv=fsync; \
                          while dd if=/data/table of=/dev/null bs=1M; do echo reread; sleep 5; done";
    /// These span several of the kubelet's checks.
    const READS: usize = 10;

    let mut spec = pods::web_pod("reader", "")["spec"].take();
    spec["restartPolicy"] = "Never".into();
    spec["volumes"] = json!([{ "name": "data", "emptyDir": {} }]);
    spec["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    spec["containers"][0]["command"] = json!(["sh", "-c", SCRIPT]);
    spec["containers"][0]["readinessProbe"] = Value::Null;
    let pod = [json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "reader" }, "spec": spec })];
    ctx.until("the pod is created", 60, || Ok(pods::apply(server, &pod).ok()))?;

    ctx.until_every(POLL_INTERVAL, "the pod has reread its file", 60, || {
        let state = read(server, "pod reader", ".status.phase} {.status.message")?;
        ensure!(!state.starts_with("Failed"), "the pod that only reads has ended: {state}");
        let log = server.shell("k3s kubectl logs reader").unwrap_or_default();
        Ok((log.matches("reread").count() >= READS).then_some(()))
    })?;
    server.shell("k3s kubectl delete pod reader --grace-period 1").map(drop)
}

fn tells_of_kill(ctx: &mut Context) -> Result<()> {
    let (_, server) = start_small_server(ctx, TINY_SERVER_MIB)?;
    let is_told = || -> Result<bool> {
        let said =
            server.shell("muster health --all; true")?.split_whitespace().collect::<Vec<_>>().join(" ");
        Ok(said.contains("the kernel OOM-killed the process"))
    };
    ensure!(!is_told()?, "it tells of a shortage before there was one");

    start_hungry_pod(ctx, &server, LEAK_SECONDS)?;
    ctx.until_every(POLL_INTERVAL, "muster health names the process", 60, || Ok(is_told()?.then_some(())))
}
