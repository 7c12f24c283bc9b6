//! Machines that boot with damaged files.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::damage::{self, ETCD_DATABASE, ETCD_LOG, Harm, K3S, KINDS, REMADE, REPAIRS};
use crate::host::Host;
use crate::lab::{self, Lab};
use crate::pods;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::pods::pod_test::NEEDS_PODS;
use crate::scenarios::pods::volumes::post;
use crate::setup::images::AGENT_FILES;
use crate::workloads::Workloads;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "damage-files",
        "a server and an agent boot with every file empty, cut short or overwritten that can be made again, and become Ready",
        files,
    ),
    Scenario::new(
        "damage-etcd",
        "a server boots with a damaged database or log of etcd, and rejoins; damaged again, it is not chosen as a server",
        etcd,
    )
    .after("damage-files"),
    Scenario::new(
        "damage-two-servers",
        "two of three servers have a damaged etcd: no data moves, and the command that they name leads out",
        two_servers,
    )
    .after("damage-etcd"),
    Scenario::new(
        "damage-only-server",
        "the only server has a damaged etcd: no data moves, and it names the backup and the command that restores it",
        only_server,
    ),
    Scenario::new(
        "damage-member-name",
        "k3s starts with an empty name for its member, and etcd renames it before Muster looks: the server stays one, with its Node",
        lose_member_name,
    )
    .real_only("the stand-in starts even with an empty name"),
    Scenario::new("damage-each-empty", "a server and an agent boot with each kind of file empty, in turn", |ctx| each_kind(ctx, Harm::Empty)).real_only(OWN_FILES).long(),
    Scenario::new("damage-each-cut", "the same, with files that are cut short", |ctx| each_kind(ctx, Harm::CutShort)).after("damage-each-empty").real_only(OWN_FILES).long(),
    Scenario::new("damage-each-overwritten", "the same, with files that are overwritten", |ctx| each_kind(ctx, Harm::Overwritten)).after("damage-each-cut").real_only(OWN_FILES).long(),
    Scenario::new("damage-hang", "k3s freezes on the only server, and Muster restarts it; then a program is damaged while it serves", hang).long(),
    Scenario::new("damage-slow-etcd", "a silent k3s is restarted only after its copy of etcd has stopped growing", load_slowly).long(),
    Scenario::new("damage-server", "under a running PostgreSQL, a server's etcd is damaged, its k3s freezes, and then never starts", break_running_server).real_only(NEEDS_PODS).long(),
    Scenario::new("damage-new-range", "a Node is deleted and returns with another address range: its pods stop gracefully, and answer again", change_pod_range).real_only(NEEDS_PODS).long(),
    Scenario::new("damage-replaced", "one server's k3s never starts, another's disk is read-only: spares replace both, while the add-ons have no images", replaced).long(),
    Scenario::new("damage-founder", "the founder loses its power before k3s has saved its keys, and starts again", founder).long(),
];

const OWN_FILES: &str = "the stand-in does not start once its keys have been moved aside";
const DISCARDED: &str = "ls -d /var/lib/rancher/k3s-discarded-*/server/db/etcd/member 2>/dev/null; true";

/// Three servers and an agent. With the add-ons, each host has a local volume with a line in it.
fn cluster(ctx: &mut Context) -> Result<Lab> {
    let lab = ctx.cluster().servers(3).agents(1).with_add_ons().with_workloads().up()?;
    let server = with_role(&lab, "server")?;
    ctx.verify_workloads(&server, &lab.hosts)?;
    if ctx.inherited {
        return Ok(lab);
    }
    write(ctx, &server, "first")?;
    if ctx.binaries.real && ctx.binaries.images.is_empty() {
        ctx.skip("the volumes in damage-*", "they need --images");
    }
    for host in lab.hosts.iter().filter(|_| !ctx.binaries.images.is_empty()) {
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": host.name },
            "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } },
        });
        let mut user = pods::deployment(&host.name, 1, "");
        let pod = &mut user["spec"]["template"]["spec"];
        pod["nodeSelector"] = json!({ "kubernetes.io/hostname": host.name });
        pod["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": host.name } }]);
        pod["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
        pods::apply(&server, &[claim, user])?;
    }
    in_each_volume(ctx, &lab, &server, "echo kept > /data/line && sync /data/line")?;
    Ok(lab)
}

fn in_each_volume(ctx: &Context, lab: &Lab, server: &Host, line: &str) -> Result<()> {
    lab.hosts.iter().filter(|_| !ctx.binaries.images.is_empty()).try_for_each(|host| {
        let command = format!("kubectl exec deploy/{} -- sh -c '{line}'", host.name);
        ctx.until(&command, 40, || Ok(server.shell(&command).ok().map(drop)))
    })
}

fn with_role(lab: &Lab, wanted: &str) -> Result<Host> {
    lab.hosts.iter().find(|host| role(host) == wanted).cloned().with_context(|| format!("no {wanted}"))
}

/// Writes an object that no controller touches.
pub(crate) fn write(ctx: &Context, server: &Host, name: &str) -> Result<()> {
    let spec = json!({ "schedulerName": "none", "containers": [{ "name": "never", "image": "none" }] });
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec });
    // A new cluster refuses pods until it has made its service account.
    let posted = || Ok(post(server, "namespaces/default/pods", &pod).ok());
    ctx.until("the pod is written", 20, posted)
}

fn has_lost_nothing(ctx: &mut Context, lab: &Lab, written: &[&str]) -> Result<()> {
    for server in lab.hosts.iter().filter(|host| role(host) == "server") {
        written
            .iter()
            .try_for_each(|name| server.shell(&format!("kubectl get pod {name} -o json")).map(drop))?;
    }
    if lab.hosts.len() == 1 {
        return Ok(());
    }
    let server = with_role(lab, "server")?;
    ctx.verify_workloads(&server, &lab.hosts)?;
    in_each_volume(ctx, lab, &server, "grep -q kept /data/line")
}

/// Cuts the power of these hosts, damages their files, and boots them.
fn boot_with(lab: &Lab, hosts: &[Host], patterns: &[&str], harm: Harm) -> Result<Instant> {
    lab::all(hosts, Host::power_cut)?;
    for host in hosts {
        let count = damage::apply(host, patterns, harm)?;
        ensure!(count > 0 || patterns.is_empty(), "{} has none of {patterns:?}", host.name);
    }
    let booted = Instant::now();
    lab.start(hosts)?;
    Ok(booted)
}

/// Waits until the cluster is whole, and notes how long after the boot each host served.
fn heals(ctx: &mut Context, lab: &Lab, hosts: &[Host], booted: Instant, fact: &str) -> Result<()> {
    let mut waiting = hosts.to_vec();
    while !waiting.is_empty() {
        let serves = |host: &Host| host.status().is_some_and(|status| status.phase == "serving");
        let at =
            ctx.until(&format!("{fact}: a damaged host serves"), 60, || Ok(waiting.iter().position(serves)))?;
        let host = waiting.remove(at);
        ctx.fact_seconds(&format!("{fact}_{}_seconds", role(&host)), booted);
    }
    ctx.formed(lab, &lab.hosts, lab.hosts.len().min(3), 60).map(drop)
}

/// A Node that keeps its uid has kept its labels, its taints and its pods.
fn node_uid(server: &Host, host: &Host) -> Result<serde_json::Value> {
    let node = server.shell(&format!("kubectl get node {} -o json", host.name))?;
    Ok(serde_json::from_str::<serde_json::Value>(&node)?["metadata"]["uid"].clone())
}

fn has_event(ctx: &Context, server: &Host, text: &str) -> Result<()> {
    ctx.until("an Event tells of the repair", 30, || {
        let events = server.shell("kubectl get --raw /api/v1/namespaces/default/events")?;
        Ok(events.contains(text).then_some(()))
    })
}

fn files(ctx: &mut Context) -> Result<()> {
    let lab = cluster(ctx)?;
    let hosts = [with_role(&lab, "server")?, with_role(&lab, "agent")?];
    let identities = || hosts.iter().map(|host| node_uid(&hosts[0], host)).collect::<Result<Vec<_>>>();
    let before = identities()?;
    let booted = boot_with(&lab, &hosts, &[], Harm::Empty)?;
    heals(ctx, &lab, &hosts, booted, "undamaged")?;
    ensure!(hosts.iter().all(|host| !host.path(REPAIRS).exists()), "a healthy boot was repaired");
    let with_k3s = [REMADE, &[K3S]].concat();
    for (fact, harm, patterns) in [
        ("empty", Harm::Empty, REMADE),
        ("overwritten", Harm::Overwritten, REMADE),
        ("cut", Harm::CutShort, &with_k3s[..]),
    ] {
        let booted = boot_with(&lab, &hosts, patterns, harm)?;
        heals(ctx, &lab, &hosts, booted, fact)?;
        for host in &hosts {
            ensure!(host.shell("muster log -v")?.contains("files-damaged"), "{} logged no repair", host.name);
            ensure!(
                host.shell("muster metrics show")?.contains("muster_repairs 1"),
                "{} counts none",
                host.name
            );
            host.unlink(REPAIRS);
        }
    }
    ensure!(identities()? == before && hosts[0].shell(DISCARDED)?.is_empty(), "more was replaced than files");
    has_event(ctx, &hosts[0], "moves the damaged files aside")?;
    has_lost_nothing(ctx, &lab, &["first"])
}

fn each_kind(ctx: &mut Context, harm: Harm) -> Result<()> {
    let lab = cluster(ctx)?;
    let both = [with_role(&lab, "server")?, with_role(&lab, "agent")?];
    let server = &both[0];
    let identities = || both.iter().map(|host| node_uid(server, host)).collect::<Result<Vec<_>>>();
    let (before, mut written) = (identities()?, Vec::new());
    for (kind, patterns) in KINDS {
        let patterns: Vec<&str> = patterns.split(' ').collect();
        let has_it = |host: &&Host| !damage::files(host, &patterns).is_empty();
        let hosts: Vec<Host> = both.iter().filter(has_it).cloned().collect();
        if hosts.is_empty() {
            ensure!(!ctx.binaries.real, "no host has a file of the kind {kind}");
            continue;
        }
        let name = format!("{harm:?}-{kind}").to_lowercase().replace('_', "-");
        write(ctx, server, &name)?;
        written.push(name);
        let moved = server.shell(DISCARDED)?;
        let booted = boot_with(&lab, &hosts, &patterns, harm)?;
        heals(ctx, &lab, &hosts, booted, kind)?;
        in_each_volume(ctx, &lab.part(&hosts), server, "grep -q kept /data/line").context(*kind)?;
        ensure!(kind.starts_with("etcd") || server.shell(DISCARDED)? == moved, "{kind}: etcd's data moved");
        ensure!(identities()? == before && role(server) == "server", "{kind}: a Node was replaced");
        ensure!(*kind != "k3s" || server.path(REPAIRS).exists(), "the new k3s is not counted as a repair");
        hosts.iter().for_each(|host| host.unlink(REPAIRS));
    }
    has_lost_nothing(ctx, &lab, &Vec::from_iter(written.iter().map(String::as_str)))
}

fn lose_member_name(ctx: &mut Context) -> Result<()> {
    const NAME: &str = "/var/lib/rancher/k3s/server/db/etcd/name";

    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let server = with_role(&lab, "server")?;
    let before = node_uid(&server, &server)?;

    server.shell("systemctl kill --signal=STOP muster")?;
    damage::apply(&server, &[NAME], Harm::Empty)?;
    server.shell("systemctl restart --no-block k3s")?;
    ctx.until("etcd has renamed the member", 60, || {
        Ok(server.shell("journalctl -u k3s | grep -q 'default=https://'").ok())
    })?;
    server.shell("systemctl kill --signal=CONT muster")?;

    ctx.until("Muster repairs", 30, || Ok(server.path(REPAIRS).exists().then_some(())))?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    ensure!(server.shell(DISCARDED)?.is_empty(), "etcd's data moved");
    ensure!(node_uid(&server, &server)? == before && role(&server) == "server", "its Node was replaced");
    Ok(())
}

fn etcd(ctx: &mut Context) -> Result<()> {
    let lab = cluster(ctx)?;
    let rounds = [("database", ETCD_DATABASE, Harm::Overwritten), ("log", ETCD_LOG, Harm::CutShort)];
    let mut last = None;
    for (fact, pattern, harm) in rounds {
        let hosts = [with_role(&lab, "server")?];
        hosts[0].unlink(REPAIRS);
        write(ctx, &hosts[0], fact)?;
        let before = node_uid(&hosts[0], &hosts[0])?;
        let booted = boot_with(&lab, &hosts, &[pattern], harm)?;
        heals(ctx, &lab, &hosts, booted, fact)?;
        ensure!(!hosts[0].shell(DISCARDED)?.is_empty(), "the damaged data was not kept");
        ensure!(node_uid(&hosts[0], &hosts[0])? == before, "its Node was replaced");
        last = Some(hosts);
    }
    let hosts = last.context("no round")?;
    has_event(ctx, &hosts[0], "joins again under the same name")?;
    let booted = boot_with(&lab, &hosts, &[ETCD_DATABASE], Harm::CutShort)?;
    heals(ctx, &lab, &hosts, booted, "again")?;
    ensure!(
        hosts[0].shell("muster why; true")?.contains("disk may be failing"),
        "it does not warn of its disk"
    );
    ensure!(role(&hosts[0]) == "agent", "a machine with a failing disk is a server again");
    hosts[0].unlink(REPAIRS);
    has_lost_nothing(ctx, &lab, &["first", "database", "log"])
}

/// Waits until a host with a damaged etcd gives this advice, and checks that its data has stayed.
fn advises(ctx: &mut Context, host: &Host, moved_before: &str, advice: &str) -> Result<()> {
    let why = ctx.until(&format!("{} advises `{advice}`", host.name), 60, || {
        let said = host.status().unwrap_or_default().why;
        Ok(said.into_iter().find(|why| why.rule == "data-damaged" && why.next.contains(advice)))
    })?;
    ctx.fact("line", format!("{}. {}", why.detail, why.next));
    ensure!(host.shell(DISCARDED)? == moved_before, "{} has moved its data", host.name);
    Ok(())
}

fn two_servers(ctx: &mut Context) -> Result<()> {
    let lab = cluster(ctx)?;
    let mut damaged: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect();
    let whole = damaged.pop().context("no server")?;
    ctx.until("its ledger knows the voters", 30, || {
        Ok(whole.status().filter(|own| own.k3s.voters.len() == 3))
    })?;
    write(ctx, &whole, "latest")?;
    let moved = damaged.iter().map(|host| host.shell(DISCARDED)).collect::<Result<Vec<_>>>()?;
    boot_with(&lab, &damaged, &[ETCD_DATABASE], Harm::CutShort)?;
    for (host, moved) in damaged.iter().zip(&moved) {
        advises(ctx, host, moved, &format!("{}, run there: muster recover", whole.name))?;
    }
    let names = format!("{},{}", damaged[0].name, damaged[1].name);
    let recover = |host: &Host, more: &str| {
        host.shell(&format!("muster recover --survivor {} {more} --yes", host.name))
    };
    let gives_up = format!("--destroyed {names}");
    ensure!(recover(&damaged[0], &gives_up).is_err(), "a damaged server may be the survivor");
    // Without their databases, nobody can tell whether their logs are whole.
    ctx.until("the whole server knows of the damage", 30, || {
        Ok(whole.shell("muster recover; true")?.contains("may have acknowledged").then_some(()))
    })?;
    recover(&whole, &gives_up)?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    has_lost_nothing(ctx, &lab, &["first", "latest"])
}

fn only_server(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let server = &lab.hosts[0];
    write(ctx, server, "first")?;
    server.shell("muster backup now")?;
    boot_with(&lab, &lab.hosts, &[ETCD_DATABASE], Harm::Overwritten)?;
    advises(ctx, server, "", "muster recover --from latest")?;
    server.shell("muster recover --from latest --yes")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    has_lost_nothing(ctx, &lab, &["first"])
}

fn hang(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let (server, frozen) = (&lab.hosts[0], Instant::now());
    server.shell("systemctl kill --kill-whom=main --signal=STOP k3s")?;
    ctx.until("Muster restarts k3s", 180, || Ok(server.path(REPAIRS).exists().then_some(())))?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ctx.fact_seconds("healed_seconds", frozen);
    ensure!(server.shell("muster metrics show")?.contains("muster_repairs 1"), "the restart is not counted");
    // The stand-in unpacks no programs.
    if damage::apply(server, &["/var/lib/rancher/k3s/data/*/bin/runc"], Harm::Overwritten)? > 0 {
        server.shell("systemctl restart muster")?;
        ctx.until("k3s has unpacked itself again", 60, || {
            let whole = "cd /var/lib/rancher/k3s/data/current/bin && sha256sum --quiet -c .sha256sums";
            Ok(server.shell(whole).ok())
        })?;
        ctx.formed(&lab, &lab.hosts, 1, 60)?;
    }
    Ok(())
}

fn load_slowly(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let server = &lab.hosts[0];
    server.shell(&format!("systemctl kill --signal=STOP k3s && truncate -s 128M {ETCD_DATABASE}"))?;

    // This takes longer than a database of that size gets without progress.
    for _ in 0..3 {
        ctx.throughout(60, || {
            ensure!(!server.path(REPAIRS).exists(), "k3s was restarted while it made progress");
            Ok(())
        })?;
        server.shell(&format!("truncate -s +43M {ETCD_DATABASE}.tmp.1"))?;
    }

    ctx.until("Muster restarts k3s", 200, || Ok(server.path(REPAIRS).exists().then_some(())))?;
    ctx.formed(&lab, &lab.hosts, 1, 60).map(drop)
}

fn break_running_server(ctx: &mut Context) -> Result<()> {
    const FREEZE: &str = "systemctl kill --kill-whom=main --signal=STOP k3s";

    let lab = ctx.cluster().servers(3).agents(1).with_workloads().up()?;
    let server = with_role(&lab, "server")?;
    ctx.verify_workloads(&server, &lab.hosts)?;

    let await_repair = |ctx: &mut Context, fact: &str, began: Instant| {
        ctx.until(&format!("{fact}: Muster repairs"), 60, || {
            Ok(server.path(REPAIRS).exists().then_some(()))
        })?;
        ctx.formed(&lab, &lab.hosts, 3, 120)?;
        ctx.verify_workloads(&server, &lab.hosts)?;
        ctx.fact_seconds(fact, began);
        server.unlink(REPAIRS);
        anyhow::Ok(())
    };

    server.shell(FREEZE)?;
    damage::apply(&server, &[ETCD_DATABASE], Harm::Overwritten)?;
    server.shell("systemctl kill --kill-whom=main --signal=KILL k3s")?;
    await_repair(ctx, "etcd_seconds", Instant::now())?;
    ensure!(!server.shell(DISCARDED)?.is_empty(), "the damaged data was not kept");

    server.shell(FREEZE)?;
    await_repair(ctx, "hang_seconds", Instant::now())?;
    ensure!(role(&server) == "server", "a server was replaced although a repair would have helped");

    let began = Instant::now();
    make_useless(ctx, &server)?;
    await_repair(ctx, "useless_seconds", began)
}

fn change_pod_range(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).agents(1).with_workloads().up()?;
    let (server, agent) = (with_role(&lab, "server")?, with_role(&lab, "agent")?);
    ctx.verify_workloads(&server, &lab.hosts)?;

    server.shell("muster pause")?;
    let is_paused = || Ok(agent.shell("muster status; true")?.to_lowercase().contains("pause").then_some(()));
    ctx.until("the agent knows of the pause", 20, is_paused)?;
    server.shell(&format!("kubectl delete node {}", agent.name))?;
    agent.shell("systemctl restart --no-block k3s-agent")?;
    let reason = ctx.until("the agent reports its stranded pods", 30, || {
        let reasons = agent.status().unwrap_or_default().why;
        Ok(reasons.into_iter().find(|why| why.detail.contains("earlier range")))
    })?;
    ctx.fact("line", reason.detail);

    server.shell("muster resume")?;
    ctx.until("the slow pod has used its grace period, and answers again", 30, || {
        Ok(Workloads::read_slow_log(&agent).ok().filter(|log| log.contains("stopped")))
    })?;
    ensure!(agent.shell("muster log -v")?.contains("restart-pods"), "the restart was not logged");
    ctx.verify_workloads(&server, &lab.hosts)
}

/// Keeps a server's k3s from starting, and waits until the server has given way.
fn make_useless(ctx: &Context, server: &Host) -> Result<()> {
    server.write("/etc/systemd/system/k3s.service.d/never.conf", "[Service]\nExecStartPre=/bin/false\n")?;
    server.shell("systemctl daemon-reload && systemctl restart --no-block k3s")?;

    ctx.until("the useless server becomes an agent", 400, || Ok((role(server) == "agent").then_some(())))
}

fn replaced(ctx: &mut Context) -> Result<()> {
    let archives = format!("/{AGENT_FILES}/images/add-ons-*");
    let without_images = |host: &Host| {
        damage::apply(host, &[&archives], Harm::Empty)?;
        // The pulls fail within the host.
        let hosts = String::from_utf8(host.read("/etc/hosts").unwrap_or_default())?;
        host.write("/etc/hosts", format!("{hosts}127.0.0.1 registry-1.docker.io\n"))
    };
    let lab = ctx.cluster().servers(3).agents(2).with_add_ons().each(without_images).up()?;
    let useless = with_role(&lab, "server")?;
    write(ctx, &useless, "first")?;
    let broken = Instant::now();
    make_useless(ctx, &useless)?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ctx.fact_seconds("useless_seconds", broken);
    ensure!(!useless.shell(DISCARDED)?.is_empty(), "its data was not kept");
    ensure!(useless.shell("muster metrics show")?.contains("muster_repairs 1"), "no repair is counted");
    if !ctx.binaries.images.is_empty() {
        let said = ctx.until("a server says why CoreDNS does not run", 60, || {
            let servers = lab.hosts.iter().filter(|host| role(host) == "server");
            let mut said = servers.filter_map(|host| host.shell("muster health --all || echo unwell").ok());
            Ok(said.find(|said| ["coredns", "ImagePull", "unwell"].iter().all(|word| said.contains(word))))
        })?;
        ensure!(!said.contains("traefik"), "an add-on that is disabled counts: {said}");
        ctx.fact("add_ons", said);
    } else if ctx.binaries.real {
        ctx.skip("the add-ons in damage-replaced", "they need --images");
    }

    let (failing, broken) = (with_role(&lab, "server")?, Instant::now());
    failing.shell(
        "cd /var/lib/rancher && mount --bind k3s k3s && mount -o remount,bind,ro k3s && \
         systemctl kill --kill-whom=main --signal=KILL k3s",
    )?;
    ctx.until("it says that its disk may be failing", 60, || {
        Ok(failing.shell("muster why; true")?.contains("disk may be failing").then_some(()))
    })?;
    let others: Vec<Host> = lab.hosts.iter().filter(|host| host.index != failing.index).cloned().collect();
    ctx.formed(&lab, &others, 3, 600)?;
    ctx.fact_seconds("read_only_seconds", broken);
    let mut servers = others.iter().filter(|host| role(host) == "server");
    servers.try_for_each(|server| server.shell("kubectl get pod first -o json").map(drop))
}

fn founder(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().start()?;
    let (host, etcd) = (&lab.hosts[0], "/var/lib/rancher/k3s/server/db/etcd");
    let log = host.path(&format!("{etcd}/member/wal"));
    ctx.until_every(Duration::from_millis(10), "etcd starts", 60, || Ok(log.exists().then_some(())))?;
    host.power_cut()?;
    // The stand-in saves its keys too soon to be interrupted every time.
    damage::apply(host, &[&format!("{etcd}/standin-bootstrap*")], Harm::Empty)?;
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ensure!(
        host.shell("muster log -v")?.contains("no machine has approved it"),
        "its first cluster has started"
    );
    Ok(())
}

pub(crate) fn measured(ctx: &mut Context) -> Result<()> {
    files(ctx)?;
    ctx.inherited = true;
    etcd(ctx)
}
