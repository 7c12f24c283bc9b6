//! Machines that are gone, with nobody at the keyboard: their Nodes, a lost quorum, a lost cluster, and a group that
//! scales to zero.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use muster_core::types::labels::{INSTANCE, LOCAL_CLAIMS};
use serde_json::{Value, json};

use super::heal::role;
use crate::belongings;
use crate::bucket::{Bucket, Mood};
use crate::cloud::{Cloud, Lifecycle};
use crate::conf::K3S_SOURCE;
use crate::host::Host;
use crate::lab::{Lab, all};
use crate::scenarios::Scenario;
use crate::scenarios::backups::snapshots;
use crate::scenarios::context::{CLOSELY, Context};
use crate::scenarios::pods::{emptied_disk, volumes};
use crate::scenarios::reports::health_k3s;
use crate::scenarios::upgrades::{ageing, upgrade};
use crate::scenarios::workload::attach_volume;
use crate::status::Why;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "gone-quorum",
        "the cloud terminates two of three servers: the third recovers by itself, and deletes their Nodes",
        lose_quorum,
    ),
    Scenario::new(
        "gone-in-refresh",
        "a server and its successor are terminated just as four servers vote: the other two recover by themselves",
        lose_zone_in_refresh,
    )
    .long(),
    Scenario::new(
        "gone-same-name",
        "the cloud recreates a machine under its name: one local claim is reported as lost, and an expendable one is replaced",
        recreate_machine,
    )
    .long()
    .real_only(emptied_disk::NEEDS_CLAIMS),
    Scenario::new(
        "gone-agents",
        "a terminated agent and a silent one leave no Node and no warning; a silent Node with a volume stays",
        lose_agents,
    )
    .long(),
    Scenario::new(
        "gone-cluster",
        "an upgraded cluster loses its server, and returns from its first image, next to an agent and a silent balancer",
        lose_cluster,
    )
    .long().with_next_release(),
    Scenario::new(
        "gone-newest",
        "a denied store creates no cluster; the restore passes over a damaged backup, takes an agent's copy and keeps its Node",
        restore_newest,
    )
    .long(),
    Scenario::new("gone-source", "no source has the cluster's patch release: the server warns, and a restore uses the image's k3s", lose_source).nightly().stand_in_only("it makes up a release"),
    Scenario::new(
        "gone-to-zero",
        "the only server powers off while a client writes, and a new machine restores every acknowledged write",
        |ctx| { let group = Group::form(ctx, 1, 0, "")?; scale_to_zero(ctx, &group) },
    ).long(),
    Scenario::new(
        "gone-switched-off",
        "a cluster is switched off and on, and keeps its Nodes; then it scales to zero and back, and keeps every write",
switch_off,
    )
    .long(),
    Scenario::new(
        "gone-held",
        "a group scales to zero, and its servers have local volumes: they keep serving, and say why",
        hold_for_volumes,
    )
    .long()
    .stand_in_only("it makes up claims"),
    Scenario::new(
        "gone-maintenance",
        "a server is switched off in a pause, and a spare takes its place; it returns as an agent with its Node",
        maintain_server,
    )
    .long(),
];

/// Writes rising numbers until the host is off, and saves the last one that the API has acknowledged.
const WRITER: &str = r#"cd /var/lib/rancher/k3s/server/tls
n=0
while sleep 0.02; do
  n=$((n + 1))
  curl -sf -m 2 -o /dev/null --cacert server-ca.crt --cert client-admin.crt --key client-admin.key -X PATCH \
    -H 'Content-Type: application/merge-patch+json' --data "{\"metadata\":{\"labels\":{\"$1\":\"$n\"}}}" \
    https://127.0.0.1:6443/api/v1/namespaces/default && echo $n >>/root/acknowledged || sleep 0.5
done
"#;

/// Hosts in a mock of AWS, with a store and `backup.restore = "latest"`.
struct Group {
    lab: Lab,
    cloud: Cloud,
    bucket: Bucket,
    servers: u8,
}

impl Group {
    fn form(ctx: &mut Context, servers: u8, agents: u8, settings: &str) -> Result<Self> {
        let founders: Vec<String> = (1..=servers).map(|index| format!("10.77.0.{index}")).collect();
        let lab = ctx
            .cluster()
            .servers(servers)
            .agents(agents)
            .configure(|conf| {
                conf.founders = None;
                conf.listed.clone_from(&founders);
            })
            .off()?;

        let group = Self { cloud: Cloud::open(&lab.net())?, bucket: Bucket::open(&lab.net())?, lab, servers };
        group.launch(ctx, &group.lab.hosts, settings)?;
        group.await_cluster(ctx)?;

        ctx.until("the store has the servers' instance IDs", 60, || {
            let key = group.bucket.keys().into_iter().find(|key| key.ends_with("/alive"));
            let body = key.and_then(|key| group.bucket.object(&key)).unwrap_or_default();
            let roster: Value = serde_json::from_slice(&body).unwrap_or_default();
            Ok(roster["servers"].as_object().filter(|listed| listed.len() == usize::from(servers)).map(drop))
        })?;
        Ok(group)
    }

    fn await_cluster(&self, ctx: &Context) -> Result<()> {
        ctx.formed(&self.lab, &self.lab.hosts, self.servers.into(), 300).map(drop)
    }

    fn launch(&self, ctx: &Context, hosts: &[Host], settings: &str) -> Result<()> {
        let (sources_file, sources) = upgrade::sources(ctx);
        for host in hosts {
            self.cloud.account().add_instance(host.address(), "eu-west-1a", "servers");
            snapshots::tells(ctx, host, &self.bucket, "latest")?;
            host.write(
                "/etc/muster/conf.d/80-cloud.toml",
                format!("{settings}\n{}", self.cloud.render_settings()),
            )?;
            host.write(sources_file, &sources)?;
        }
        self.lab.start(hosts)?;
        self.lab.booted(hosts, ctx.limit(60))
    }

    fn terminate(&self, hosts: &[Host]) -> Result<()> {
        all(hosts, Host::wipe)?;
        for instance in &mut self.cloud.account().instances {
            if hosts.iter().any(|host| host.address() == instance.address) {
                instance.state = Lifecycle::Terminated;
            }
        }
        Ok(())
    }

    /// Skips the wait after the last heartbeat.
    fn age_heartbeat(&self) {
        self.bucket.ages(Duration::from_secs(100));
    }
}

/// A restored cluster has another certificate, which the checker would take for a second cluster.
fn stop_checker(ctx: &mut Context) -> Result<()> {
    let (_, violations) = ctx.checker.take().context("nobody watches")?.finish();
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    Ok(())
}

/// The uid of each Node, by name.
fn list_nodes(server: &Host) -> Result<BTreeMap<String, Value>> {
    let nodes: Value = serde_json::from_str(&server.shell("kubectl get nodes -o json")?)?;
    let entry =
        |node: &Value| Some((node["metadata"]["name"].as_str()?.to_owned(), node["metadata"]["uid"].clone()));
    Ok(nodes["items"].as_array().into_iter().flatten().filter_map(entry).collect())
}

fn read_label(server: &Host, key: &str) -> Result<String> {
    let namespace: Value = serde_json::from_str(&server.shell("kubectl get namespace default -o json")?)?;
    Ok(namespace["metadata"]["labels"][key]
        .as_str()
        .with_context(|| format!("the label {key} is lost"))?
        .to_owned())
}

fn lose_quorum(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 3, 0, "")?;
    let (survivor, others) = group.lab.hosts.split_first().context("no host")?;
    ctx.until("the survivor knows the voters", 30, || {
        Ok(survivor.status().filter(|now| now.k3s.voters.len() == 3))
    })?;
    survivor.shell("kubectl label namespace default written=before")?;

    all(others, Host::power_cut)?;
    ctx.says(survivor, "quorum-lost", 90)?;
    group.age_heartbeat();
    ctx.throughout(25, || {
        ensure!(read_label(survivor, "written").is_err(), "it recovered although the others are only silent");
        Ok(())
    })?;
    ctx.fact("while_silent", ctx.says(survivor, "quorum-lost", 10)?.next.to_string());

    let began = Instant::now();
    group.terminate(others)?;
    ctx.until("the API serves the earlier write", 180, || Ok(read_label(survivor, "written").ok()))?;
    ctx.fact_seconds("recovered_seconds", began);

    ctx.until("only the survivor has a Node", 120, || {
        Ok(list_nodes(survivor).ok().filter(|nodes| nodes.len() == 1))
    })?;
    Ok(())
}

fn lose_zone_in_refresh(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 3, 1, "")?;
    let mut hosts = group.lab.hosts.clone();
    hosts.sort_by_key(|host| role(host) != "server");
    let (survivors, lost) = hosts.split_at(2);
    survivors[0].shell("kubectl label namespace default written=before")?;

    let mut account = group.cloud.account();
    account.has_hooks = true;
    account.set_state(usize::from(lost[0].index - 1), Lifecycle::Held);
    drop(account);
    ctx.until_every(CLOSELY, "four servers vote", 120, || {
        Ok(crate::probe::members(&survivors[0]).ok().filter(|members| members.voters.len() == 4))
    })?;
    group.terminate(lost)?;

    ctx.says(&survivors[0], "quorum-lost", 90)?;
    group.age_heartbeat();
    ctx.until("both survivors serve the earlier write", 300, || {
        Ok(survivors.iter().all(|host| read_label(host, "written").is_ok()).then_some(()))
    })
}

fn recreate_machine(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 1, 1, "")?;

    emptied_disk::lose_claims(ctx, &group.lab, |ctx, agent| {
        group.terminate(std::slice::from_ref(agent))?;
        group.launch(ctx, std::slice::from_ref(agent), "")
    })
}

fn lose_agents(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 1, 3, "[healing]\nforget-agents-s = 60")?;
    let [server, terminated, silent, with_volume] = &group.lab.hosts[..] else {
        anyhow::bail!("four hosts are needed")
    };
    attach_volume(ctx, server, with_volume)?;

    // Its volume needs no attachment, so only the pod shows it.
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "nfs", "namespace": "default" },
        "spec": {
            "nodeName": terminated.name,
            "containers": [{ "name": "main", "image": "lab.invalid/busybox:1" }],
            "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "shared" } }],
        },
    });
    volumes::post(server, "namespaces/default/pods", &pod)?;

    let await_departure = |host: &Host| {
        ctx.until(&format!("{} has no Node, and no report names it", host.name), 300, || {
            let reports = server.shell("muster why; muster health --all; true")?;
            Ok((!list_nodes(server)?.contains_key(&host.name) && !reports.contains(&host.name)).then_some(()))
        })
    };

    // Silence counts only for a Node about which no cloud can be asked.
    all(&group.lab.hosts[1..], Host::power_cut)?;
    let node: Value =
        serde_json::from_str(&server.shell(&format!("kubectl get node {} -o json", terminated.name))?)?;
    let instance = node["metadata"]["annotations"][INSTANCE].as_str().context("the Node has no instance")?;
    for host in &group.lab.hosts[1..] {
        server.shell(&format!("kubectl annotate node {} {INSTANCE}-", host.name))?;
    }

    crate::ends::declare(silent)?;
    await_departure(silent)?;
    ctx.throughout(10, || {
        ensure!(list_nodes(server)?.len() == 3, "silence has deleted a Node with a volume");
        Ok(())
    })?;

    server.shell(&format!("kubectl annotate node {} '{INSTANCE}={instance}'", terminated.name))?;
    group.terminate(std::slice::from_ref(terminated))?;
    await_departure(terminated)?;

    group.lab.start(&[silent.clone(), with_volume.clone()])?;
    ctx.formed(&group.lab, &[server.clone(), silent.clone(), with_volume.clone()], 1, 180).map(drop)
}

fn lose_cluster(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 1, 1, "")?;
    let [server, agent] = &group.lab.hosts[..] else { anyhow::bail!("two hosts are needed") };

    let release = upgrade::good(ctx);
    let put_release = |host: &Host| match host.real {
        true => upgrade::put(host, &release),
        false => ageing::put_release(host).map(drop),
    };
    all(&group.lab.hosts, put_release)?;
    server.shell(&format!("muster upgrade k3s {release} --yes --no-rehearsal"))?;
    let runs_release = |host: &Host| host.status().is_some_and(|status| status.k3s.version == release);
    ctx.until("the server runs the next release", 300, || Ok(runs_release(server).then_some(())))?;
    group.await_cluster(ctx)?;

    server.shell("kubectl label namespace default written=before")?;
    snapshots::kept(ctx, &group.lab, &group.bucket, server)?;
    stop_checker(ctx)?;

    let replaced = std::slice::from_ref(server);
    group.terminate(replaced)?;
    group.launch(ctx, replaced, "founding = \"never\"\n[api]\naddresses = [\"https://10.77.0.99:6443\"]")?;
    put_release(server)?;

    let began = Instant::now();
    group.age_heartbeat();
    ctx.until("the API serves the earlier write", 240, || Ok(read_label(server, "written").ok()))?;
    ctx.fact_seconds("restored_seconds", began);

    group.await_cluster(ctx)?;
    ensure!(runs_release(server), "the restored cluster runs another release");
    ensure!(
        role(agent) == "agent" && !agent.path("/var/lib/rancher/k3s-discarded-1").exists(),
        "the agent lost its pods"
    );

    if !ctx.binaries.real {
        let has_archive = format!("grep -q 'new images' {}/*", ageing::IMAGES);
        ctx.until("the server has the release's images", 30, || Ok(server.shell(&has_archive).ok()))?;
    }
    Ok(())
}

fn restore_newest(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 1, 1, "")?;
    let [server, agent] = &group.lab.hosts[..] else { anyhow::bail!("two hosts are needed") };
    let write =
        |value: &str| server.shell(&format!("kubectl label namespace default written={value} --overwrite"));
    let await_label = |ctx: &Context, wanted: &str| {
        ctx.until(&format!("the API serves the write {wanted}"), 180, || {
            Ok(read_label(server, "written").ok().filter(|value| value == wanted))
        })
    };

    write("first")?;
    let first = snapshots::kept(ctx, &group.lab, &group.bucket, server)?;
    let node = list_nodes(server)?.remove(&agent.name);

    // The store gets the third backup, which is damaged. Only the agent keeps the second one.
    write("second")?;
    let second = snapshots::taken(ctx, &group.lab, server, 2)?;
    let third = snapshots::kept(ctx, &group.lab, &group.bucket, server)?;
    let find_key = |id: &str| group.bucket.keys().into_iter().find(|key| key.contains(id));
    group.bucket.damage(&find_key(&third).context("it is not stored")?);
    find_key(&second).inspect(|key| group.bucket.damage(key));

    stop_checker(ctx)?;
    let replaced = std::slice::from_ref(server);
    group.terminate(replaced)?;
    agent.shell(&format!("rm -f {}/{third}.*", snapshots::SHELF))?;
    group.age_heartbeat();

    group.bucket.feels(Mood::WriteOnly);
    agent.shell("systemctl stop muster")?;
    group.launch(ctx, replaced, "")?;
    ctx.until("the server reports the denial", 60, || {
        let is_denial = |why: &Why| why.rule == "backups-unknown" && !why.detail.contains("being asked");
        Ok(server.status().filter(|status| status.why.iter().any(is_denial)))
    })?;

    agent.shell("systemctl start muster")?;
    ctx.until("the server hears the agent", 60, || {
        Ok(server.status().and_then(|status| status.certificate))
    })?;
    group.bucket.feels(Mood::Well);
    await_label(ctx, "second")?;
    group.await_cluster(ctx)?;
    ensure!(list_nodes(server)?.remove(&agent.name) == node, "the agent has lost its Node");

    let done = server.inside(&["muster", "recover", "--from", &first, "--yes"], ctx.limit(120))?;
    ensure!(done.success(), "{}{}", done.stdout, done.stderr);
    await_label(ctx, "first")?;
    belongings::forget_stored(server)?;
    group.await_cluster(ctx)
}

fn lose_source(ctx: &mut Context) -> Result<()> {
    const PATCH: &str = "v1.36.99+k3s1";
    let group = Group::form(ctx, 1, 0, "")?;
    let server = &group.lab.hosts[0];

    upgrade::put(server, PATCH)?;
    server.shell(&format!("mv {K3S_SOURCE}-v*/* {K3S_SOURCE}"))?;
    server.shell(&format!("muster upgrade k3s {PATCH} --yes --no-rehearsal"))?;
    upgrade::reaches(ctx, &group.lab, PATCH, 120)?;

    server.shell(&format!("rm {K3S_SOURCE}/* && systemctl restart muster"))?;
    health_k3s::told(ctx, server, "k3s-sources-stale", "k3s.sources", 120)?;

    server.shell("kubectl label namespace default written=before")?;
    snapshots::kept(ctx, &group.lab, &group.bucket, server)?;
    stop_checker(ctx)?;
    group.terminate(&group.lab.hosts)?;
    group.age_heartbeat();
    group.launch(ctx, &group.lab.hosts, "founding = \"never\"")?;
    group.await_cluster(ctx)?;
    read_label(server, "written").map(drop)
}

fn switch_off(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 3, 0, "")?;
    let hosts = &group.lab.hosts;
    all(hosts, enable_leaving)?;

    let nodes = list_nodes(&hosts[0])?;
    all(hosts, Host::power_off)?;
    group.lab.start(hosts)?;
    group.await_cluster(ctx)?;
    ensure!(list_nodes(&hosts[0])? == nodes, "a Node was replaced while the cluster was off");

    scale_to_zero(ctx, &group)
}

fn hold_for_volumes(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 3, 0, "")?;
    let hosts = &group.lab.hosts;

    // The stand-in has no claims. With this volume the servers cannot list them, so the annotations stay.
    let pin = json!({ "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": ["node1"] }] });
    let affinity = json!({ "required": { "nodeSelectorTerms": [pin] } });
    let volume = json!({ "metadata": { "name": "db" }, "spec": { "nodeAffinity": affinity } });
    volumes::post(&hosts[0], "persistentvolumes", &volume)?;
    for host in hosts {
        host.shell(&format!("kubectl annotate node {0} {LOCAL_CLAIMS}=default/data-{0}", host.name))?;
    }

    group.cloud.account().has_hooks = true;
    (0..hosts.len()).for_each(|number| group.cloud.account().set_state(number, Lifecycle::Held));
    for host in hosts {
        let is_objection = |why: &Why| why.rule == "leave-refused" && why.detail.contains("default/data-");
        ctx.until(&format!("{} names its volume", host.name), 120, || {
            Ok(host.status().filter(|status| status.why.iter().any(is_objection)))
        })?;
    }

    // Longer than the servers wait for successors.
    ctx.throughout(75, || {
        let states: Vec<Lifecycle> = group.cloud.account().instances.iter().map(|one| one.state).collect();
        ensure!(states == [Lifecycle::Held; 3], "a machine has agreed to its end: {states:?}");
        Ok(())
    })?;
    for host in hosts {
        host.shell(&format!("kubectl label namespace default written={} --overwrite", host.name))?;
    }

    stop_checker(ctx)?;
    all(hosts, enable_leaving)?;
    all(hosts, Host::power_off)?;
    group.terminate(hosts)?;
    group.age_heartbeat();
    group.launch(ctx, hosts, "founding = \"never\"")?;
    group.await_cluster(ctx)?;
    ensure!(read_label(&hosts[0], "written")? == hosts[2].name, "the last write is lost");
    Ok(())
}

fn maintain_server(ctx: &mut Context) -> Result<()> {
    let group = Group::form(ctx, 3, 1, "")?;
    let (server, others) = group.lab.hosts.split_first().context("there is no host")?;
    let nodes = list_nodes(server)?;
    enable_leaving(server)?;
    server.shell("muster pause --for 4h --reason disks")?;

    server.power_off()?;
    ctx.until("the spare is a server", 30, || {
        Ok(others.iter().all(|host| role(host) == "server").then_some(()))
    })?;

    group.lab.start(std::slice::from_ref(server))?;
    group.await_cluster(ctx)?;
    ensure!(role(server) == "agent", "the old server has taken its place back");
    ensure!(list_nodes(&others[0])? == nodes, "a Node was replaced");

    let node = others[0].shell(&format!("kubectl get node {} -o json", server.name))?;
    ensure!(!node.contains("node-role.kubernetes.io/etcd"), "the agent's Node has a server's labels");
    Ok(())
}

fn enable_leaving(host: &Host) -> Result<()> {
    host.shell("systemctl enable --now muster-leave.service").map(drop)
}

fn scale_to_zero(ctx: &mut Context, group: &Group) -> Result<()> {
    let hosts = &group.lab.hosts;
    all(hosts, enable_leaving)?;

    for host in hosts {
        host.write("/root/writer", WRITER)?;
        host.shell(&format!("systemd-run --property=DefaultDependencies=no sh /root/writer {}", host.name))?;
        ctx.until("the host writes", 30, || Ok(host.read("/root/acknowledged")))?;
    }

    let began = Instant::now();
    all(hosts, Host::power_off)?;
    ctx.fact_seconds("ended_seconds", began);
    let acknowledged: Vec<u64> = hosts.iter().map(read_last_acknowledged).collect::<Result<_>>()?;
    ctx.fact("acknowledged", acknowledged.clone());

    stop_checker(ctx)?;
    group.terminate(hosts)?;
    group.age_heartbeat();
    group.launch(ctx, hosts, "founding = \"never\"")?;
    group.await_cluster(ctx)?;

    for (host, last) in hosts.iter().zip(acknowledged) {
        let restored: u64 = read_label(host, &host.name)?.parse()?;
        ensure!(
            restored >= last,
            "write {last} of {} was acknowledged, and the cluster has {restored}",
            host.name
        );
    }
    Ok(())
}

fn read_last_acknowledged(host: &Host) -> Result<u64> {
    let numbers = String::from_utf8(host.read("/root/acknowledged").context("the writer left no file")?)?;
    Ok(numbers.lines().last().context("no write was acknowledged")?.parse()?)
}
