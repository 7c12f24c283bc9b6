//! Rolling operations in a running cluster: reboots, a new key for Secrets, a new Muster.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::address::floating::{self, ADDRESS};
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::healing::heal_shape::kubectl;
use crate::scenarios::pods::volumes::{patch, post};
use crate::scenarios::workload::pods_on;
use crate::writer::{HANDS_OVER, Writer};
use crate::{journal, pods};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "reboots",
        "muster reboot and an update, after a pause: one machine at a time, cordoned, while a client writes; an operator's cordon stays",
        reboots,
    ),
    Scenario::new(
        "secrets-rotate",
        "muster secrets rotate: every server can read old and new Secrets all the time, and ends with the new key",
        new_key,
    ).long(),
    Scenario::new(
        "queue",
        "a reboot and a settings change wait for a rotation of the key; once that is cancelled, the change runs and Secrets stay readable",
        queue,
    ).long(),
    Scenario::new(
        "upgrade-muster",
        "muster upgrade muster: a program that fails is installed nowhere, the next one everywhere, and k3s keeps running",
        new_muster,
    ),
];

fn cordoned(hosts: &[Host]) -> Result<Vec<String>> {
    let nodes: Value = serde_json::from_str(&kubectl(hosts, "kubectl get nodes -o json")?)?;
    let cordoned =
        nodes["items"].as_array().into_iter().flatten().filter(|node| node["spec"]["unschedulable"] == true);
    Ok(cordoned.filter_map(|node| Some(node["metadata"]["name"].as_str()?.to_owned())).collect())
}

/// The servers get their order from the command, and the agent from its system. Nothing begins in the pause.
fn order_in_a_pause(ctx: &Context, hosts: &[Host], server: &Host) -> Result<()> {
    let agent = hosts.iter().find(|host| role(host) == "agent").context("an agent")?;
    let waits = |host: &Host| {
        host.status().is_some_and(|status| status.why.iter().any(|why| why.rule == "reboot-due"))
    };
    server.shell("muster pause --for 1h --reason 'new disks' && muster reboot --all --yes")?;
    ctx.until("every machine has its order", 90, || Ok(hosts.iter().all(waits).then_some(())))?;
    server.shell(&format!("muster reboot --cancel {}", agent.name))?;
    ctx.until("the agent's order is withdrawn", 90, || Ok((!waits(agent)).then_some(())))?;
    agent.shell("touch /run/reboot-required")?;
    ctx.until("the agent's system asks", 30, || Ok(waits(agent).then_some(())))?;
    ensure!(cordoned(hosts)? == [server.name.clone()], "a reboot began in the pause");
    server.shell("muster resume").map(drop)
}

fn check_no_leader_rebooted(hosts: &[Host]) -> Result<()> {
    const SHUTDOWN_SECONDS: f64 = 5.0;
    let mut handovers = 0;

    for host in hosts {
        let log = host.journal(Some("k3s.service"), &[])?;
        for handover in journal::times(&log, HANDS_OVER) {
            let is_in_shutdown = journal::times(&log, "Stopping k3s.service")
                .any(|stop| (stop..stop + SHUTDOWN_SECONDS).contains(&handover));
            ensure!(!is_in_shutdown, "{} was still etcd's leader when it rebooted", host.name);
            handovers += 1;
        }
    }

    ensure!(handovers > 0, "no server passed etcd's leadership on");
    Ok(())
}

fn reboots(ctx: &mut Context) -> Result<()> {
    let lab = ctx
        .cluster()
        .servers(3)
        .agents(1)
        .default_waits()
        .file(floating::SETTINGS.0, floating::SETTINGS.1)
        .file("/etc/muster/conf.d/70-reboots.toml", "[host]\nreboots = \"in-turn\"\n")
        .up()?;
    let server = floating::holder(ctx, &lab, "a server has the address", 30, None)?;
    patch(&server, &format!("nodes/{}", server.name), &json!({ "spec": { "unschedulable": true } }))?;
    if lab.real {
        pods::start_web(&lab, &server)?;
        pods::web_answers(&lab, &server, lab.hosts.len() - 1, ctx.limit(30))?;
    }
    let client = Writer::start(&lab.net(), &server, SocketAddr::new(ADDRESS.parse()?, 6443))?;
    let (began, mut rebooted) = (Instant::now(), Vec::new());
    lab.hosts.iter().try_for_each(Host::stay_off_after_reboot)?;
    order_in_a_pause(ctx, &lab.hosts, &server)?;
    for _ in &lab.hosts {
        let host = ctx.until("the next machine goes down", 120, || {
            Ok(lab.hosts.iter().find(|host| host.running().is_none()))
        })?;
        ensure!(!rebooted.contains(&host.name), "{} rebooted twice", host.name);
        // Time for another machine to begin by mistake.
        std::thread::sleep(Duration::from_secs(6));
        let mut expected = vec![host.name.clone(), server.name.clone()];
        expected.sort();
        expected.dedup();
        let found = ctx.until("the Nodes are listed", 30, || Ok(cordoned(&lab.hosts).ok()))?;
        ensure!(found == expected, "{} is down, and {found:?} are cordoned", host.name);
        ensure!(
            lab.hosts.iter().filter(|host| host.running().is_none()).count() == 1,
            "two machines are down"
        );
        let other = lab.hosts.iter().find(|other| other.name != host.name).context("another machine")?;
        let status = other.inside(&["muster", "status"], Duration::from_secs(20))?.stdout;
        ensure!(!status.contains("--destroyed"), "a reboot is taken for a failure: {status}");
        if lab.real {
            let asked = lab.hosts.iter().find(|other| role(other) == "server").context("a server")?;
            let left = pods_on(asked, host)?;
            ensure!(left.is_empty(), "{} rebooted with the pods {left:?}", host.name);
        }
        rebooted.push(host.name.clone());
        host.start()?;
    }
    ctx.until("Muster's orders and cordons are gone", 90, || {
        let nodes = kubectl(&lab.hosts, "kubectl get nodes -o json");
        Ok(nodes.is_ok_and(|nodes| !nodes.contains("muster.internal/cordoned")).then_some(()))
    })?;
    ctx.fact_seconds("rebooted_seconds", began);
    ensure!(cordoned(&lab.hosts)? == [server.name], "the operator's cordon was lifted");
    let met = client.stop(&lab.hosts)?;
    ctx.fact("writes", met.writes);
    ensure!(met.lost.is_empty(), "{} of {} writes lost: {:?}", met.lost.len(), met.writes, met.lost);
    check_no_leader_rebooted(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}

fn start_encrypting(ctx: &mut Context) -> Result<Lab> {
    // A later table replaces the lab's table completely.
    let flags = ctx.conf().render_server_flags();
    ctx.cluster()
        .servers(3)
        .default_waits()
        .file(
            "/etc/muster/conf.d/70-secrets.toml",
            format!("[k3s.server-config]\nsecrets-encryption = true\n{flags}"),
        )
        .up()
}

fn read_keys(host: &Host) -> Option<Vec<u8>> {
    host.read("/var/lib/rancher/k3s/server/cred/encryption-config.json")
}

fn queue(ctx: &mut Context) -> Result<()> {
    const LIMIT: Duration = Duration::from_secs(900);
    let lab = start_encrypting(ctx)?;
    let (driver, other) = (&lab.hosts[0], &lab.hosts[1]);
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "before" } });
    post(driver, "namespaces/default/secrets", &secret)?;
    let read_everywhere = |ctx: &Context| {
        ctx.until("every server reads the Secret", 90, || {
            Ok(lab
                .hosts
                .iter()
                .all(|host| host.shell("kubectl get secret before -o json").is_ok())
                .then_some(()))
        })
    };
    let start = |host: &Host, line: &'static str| {
        let host = host.clone();
        std::thread::spawn(move || host.inside(&["sh", "-c", line], LIMIT))
    };

    let old = read_keys(driver);
    let rotation = start(driver, "muster secrets rotate");
    ctx.until("the rotation has taken a step", 120, || Ok((read_keys(driver) != old).then_some(())))?;
    ctx.until("the reboot is ordered", 60, || {
        Ok(other.shell(&format!("muster reboot --yes {}", lab.hosts[2].name)).ok())
    })?;
    let shown = ctx.until("the status shows the queue", 90, || {
        let words = other.shell("muster status | xargs -d '\\n' | tr -s ' '").unwrap_or_default();
        Ok(words.contains("key for Secrets (running); reboot (waiting, 1 machine left)").then_some(words))
    })?;
    ctx.fact("status", shown);

    let change = start(other, "muster config set healing.pod-test off --yes");
    std::thread::sleep(Duration::from_secs(20));
    ensure!(
        !change.is_finished(),
        "the settings change has not waited: {:?}",
        change.join().ok().map(|done| done.map(|done| done.stderr))
    );
    ensure!(cordoned(&lab.hosts)?.is_empty(), "the reboot has not waited");
    ctx.until("the reboot is cancelled", 60, || Ok(other.shell("muster reboot --cancel").ok()))?;

    driver.shell("muster secrets rotate --cancel")?;
    let cancelled = rotation.join().ok().context("the rotation's thread")??;
    ensure!(!cancelled.success(), "a cancelled rotation reports success: {}", cancelled.stdout);
    let changed = change.join().ok().context("the change's thread")??;
    ensure!(changed.success(), "{}{}", changed.stdout, changed.stderr);
    ctx.fact("change_said", changed.stderr + &changed.stdout);
    read_everywhere(ctx)?;

    let resumed = driver.inside(&["muster", "secrets", "rotate"], LIMIT)?;
    ensure!(resumed.success(), "{}{}", resumed.stdout, resumed.stderr);
    read_everywhere(ctx)?;
    let new = read_keys(driver);
    ensure!(
        new != old && lab.hosts.iter().all(|host| read_keys(host) == new),
        "not every server has the new key"
    );
    Ok(())
}

fn new_key(ctx: &mut Context) -> Result<()> {
    let lab = start_encrypting(ctx)?;
    let write = |host: &Host, name: &str| {
        post(
            host,
            "namespaces/default/secrets",
            &json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name } }),
        )
    };
    let read = |host: &Host, name: &str| {
        host.inside(&["kubectl", "get", "secret", name, "-o", "json"], Duration::from_secs(40))
    };
    let (driver, mut names) = (lab.hosts[0].clone(), vec!["before".to_owned()]);
    write(&driver, "before")?;
    let (old, began, mut reads) = (read_keys(&driver), Instant::now(), 0);
    let command =
        std::thread::spawn(move || driver.inside(&["muster", "secrets", "rotate"], Duration::from_secs(900)));
    for (round, writer) in lab.hosts.iter().cycle().enumerate().take_while(|_| !command.is_finished()) {
        let name = format!("during-{round}");
        names.extend(write(writer, &name).ok().map(|()| name));
        for host in &lab.hosts {
            let answer = read(host, &names[names.len() - 1])?;
            ensure!(!answer.stderr.contains("no matching key"), "{}: {}", host.name, answer.stderr);
            reads += usize::from(answer.success());
        }
        std::thread::sleep(Duration::from_secs(4));
    }
    let done = command.join().ok().context("the command's thread")??;
    ensure!(done.success(), "{}{}", done.stdout, done.stderr);
    ctx.fact_seconds("rotated_seconds", began);
    ctx.fact("reads", reads);
    ctx.fact("said", done.stderr + &done.stdout);
    ensure!(reads > names.len(), "only {reads} reads succeeded");
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    let new = read_keys(&lab.hosts[0]);
    ensure!(
        new != old && lab.hosts.iter().all(|host| read_keys(host) == new),
        "not every server has the new key"
    );
    for (name, host) in names.iter().zip(lab.hosts.iter().cycle()) {
        let answer = read(host, name)?;
        ensure!(answer.success(), "{name} is lost: {}", answer.stderr);
    }
    Ok(())
}

/// It prints Muster's version line, and fails to `run`.
const BROKEN: &str =
    "#include <stdio.h>\nint main(int n, char **arg) { puts(\"muster 9.0.0\"); return arg[1][0] == 'r'; }\n";

fn new_muster(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).default_waits().up()?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("a server")?;
    let on_all = |line: &str| lab.hosts.iter().map(|host| host.shell(line)).collect::<Result<Vec<_>>>();
    let sizes = || on_all("stat -Lc %s /proc/$(systemctl show -p MainPID --value muster)/exe");
    let k3s = || on_all("systemctl show -p MainPID k3s k3s-agent");
    let shows = |text: &str| server.shell("muster upgrade").unwrap_or_default().matches(text).count();
    let (old, k3s_before) = (sizes()?, k3s()?);
    for wrong in ["/etc/hostname", "/bin/true", "/nowhere"] {
        server.refuses(&format!("muster upgrade muster {wrong}"))?;
    }

    server.write("/root/broken.c", BROKEN)?;
    crate::run::Run::new("cc")
        .arg("-static")
        .arg(server.path("/root/broken.c"))
        .arg("-o")
        .arg(server.path("/root/broken"))
        .ok()?;
    server.shell("muster upgrade muster /root/broken")?;
    ctx.until("one server went back, and two have stopped", 120, || {
        let stopped = |host: &&Host| {
            host.status_text().is_some_and(|text| text.contains("stopped, because it failed on"))
        };
        Ok((lab.hosts.iter().filter(stopped).count() == 2).then_some(()))
    })?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    ctx.fact("halted", server.shell("muster upgrade")?);
    ensure!(sizes()? == old, "the broken program runs");

    let new = server
        .shell("cp /usr/local/bin/muster /root/new && echo newer >>/root/new && stat -c %s /root/new")?;
    let began = Instant::now();
    server.shell("muster upgrade muster /root/new")?;
    ctx.until("every machine has installed it", 400, || {
        let on_trial = lab.hosts.iter().filter(|host| host.mode("/usr/local/bin/.muster-next").is_some());
        ensure!(on_trial.count() <= 1, "two machines try it at once");
        std::thread::sleep(Duration::from_secs(2));
        Ok((shows("is installed") == lab.hosts.len()).then_some(()))
    })?;
    ctx.fact_seconds("upgraded_seconds", began);
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    ensure!(sizes()?.iter().all(|size| *size == new), "an old program runs");
    ensure!(k3s()? == k3s_before, "k3s was restarted");
    Ok(())
}
