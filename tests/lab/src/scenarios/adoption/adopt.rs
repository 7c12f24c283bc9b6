//! Clusters that other tools have installed.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::host::Host;
use crate::lab::Lab;
use crate::probe;
use crate::scenarios::commands::invite::{join, run};
use crate::scenarios::healing::heal;
use crate::scenarios::install::packages::pid;
use crate::scenarios::secrets::{encryption, expiry};
use crate::scenarios::upgrades::upgrade;
use crate::scenarios::{Context, Scenario, workload};
use crate::writer::Writer;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "adopt-looks",
        "`muster adopt` names the risks of a cluster from k3s's installer as it grows; its advice prevents a second cluster",
        looks,
    ),
    Scenario::new(
        "adopt-sqlite",
        "one server moves from sqlite to etcd after a move that broke off, is taken over, gets a new agent, loses power, and is upgraded and restored",
        sqlite,
    )
    .with_next_release(),
    Scenario::new(
        "adopt-grows",
        "one server in sqlite and two agents are taken over, grow to three servers, and encrypt their Secrets",
        grows,
    ),
    Scenario::new(
        "adopt-undo",
        "two operators begin at once; three servers and an agent are taken over while a client writes, and given back",
        undo,
    ),
    Scenario::new("adopt-installer", "a cluster like that of k3s's installer is taken over, and survives a dead server, an upgrade and a restore", |ctx| survives(ctx, Tool::Installer))
        .nightly()
        .with_next_release(),
    Scenario::new("adopt-k3sup", "the same with units like k3sup's", |ctx| survives(ctx, Tool::K3sup)).nightly().with_next_release(),
    Scenario::new("adopt-ansible", "the same with files like k3s-ansible's", |ctx| survives(ctx, Tool::Ansible)).nightly().with_next_release(),
    Scenario::new("adopt-damaged-ledger", "a watched k3s still starts after muster uninstall has met a damaged ledger", damaged_ledger),
    Scenario::new("adopt-expired", "`muster adopt` names an expired certificate, with and without --yes", name_expired_certificate),
    Scenario::new("adopt-early-restore", "a restore stops no k3s while another server is only watched", early_restore).long(),
];

const KEPT: &str = "/var/lib/muster/uninstalled-";
const TOKEN: &str = "a-password-that-nobody-may-print";
const LEDGER: &str = "/var/lib/muster/ledger.json";
const CONFIG: &str = "/etc/rancher/k3s/config.yaml";

/// Installs and starts k3s as its installer does: flags in the unit, variables in a file next to it. With a real
/// k3s, `MUSTER_LAB_INSTALLER` may name that installer.
fn install_as(host: &Host, role: &str, flags: &str, variables: &str) -> Result<()> {
    if let Some(script) = std::env::var_os("MUSTER_LAB_INSTALLER").filter(|_| host.real) {
        host.write("/run/install.sh", std::fs::read(script).context("MUSTER_LAB_INSTALLER")?)?;
        host.write_mode("/run/variables", variables, 0o600)?;
        let line = format!(
            "set -a; . /run/variables; INSTALL_K3S_SKIP_DOWNLOAD=true sh /run/install.sh {role} {flags}"
        );
        return host.shell(&line).map(drop);
    }
    let service = if role == "agent" { "k3s-agent" } else { "k3s" };
    let flags: String = flags
        .split_whitespace()
        .flat_map(|flag| {
            [
                "	'", flag, "' \
",
            ]
        })
        .collect();
    let path = format!("/etc/systemd/system/{service}.service");
    let unit = format!(
        "[Install]
WantedBy=multi-user.target

[Service]
Type=notify
EnvironmentFile=-/etc/default/%N
\
         EnvironmentFile=-{path}.env
KillMode=process
Delegate=yes
TimeoutStartSec=0
Restart=always
RestartSec=5s
\
         ExecStartPre=-/sbin/modprobe overlay
ExecStart=/usr/local/bin/k3s \
    {role} \
{flags}
"
    );
    host.write(&path, unit)?;
    host.write_mode(&format!("{path}.env"), variables, 0o600)?;
    host.shell(&format!(
        "ln -sf k3s /usr/local/bin/kubectl && systemctl daemon-reload && systemctl enable -q {service} && systemctl restart {service}"
    ))
    .map(drop)
}

fn install(host: &Host, flags: &str, variables: &str) -> Result<()> {
    install_as(
        host,
        "server",
        flags,
        &format!(
            "K3S_TOKEN='{TOKEN}'
{variables}"
        ),
    )
}

/// Hosts with the programs of k3s and Muster, and no other file of Muster's.
fn bare(ctx: &mut Context, hosts: u8) -> Result<Lab> {
    let lab = ctx.cluster().servers(hosts).without_muster().with_k3s().unwatched().start()?;
    lab.booted(&lab.hosts, ctx.limit(90))?;
    let kubelet = ctx.conf().kubelet_args.join(", ");
    for host in &lab.hosts {
        host.shell("rm -r /etc/muster /etc/systemd/system/muster.service")?;
        host.write(
            CONFIG,
            format!(
                "node-ip: {}
kubelet-arg: [{kubelet}]
",
                host.address()
            ),
        )?;
    }
    for server in lab.hosts.iter().take(3) {
        let text = "disable: [coredns, traefik, servicelb, local-storage, metrics-server]
";
        server.write(&format!("{CONFIG}.d/lab.yaml"), text)?;
    }
    Ok(lab)
}

fn name_expired_certificate(ctx: &mut Context) -> Result<()> {
    let lab = bare(ctx, 1)?;
    let server = &lab.hosts[0];
    install(server, "--cluster-init", "")?;
    ctx.until("the Node exists", 30, || Ok(server.shell("kubectl get node node1").ok()))?;
    expiry::expire(server, server, "server/tls/client-admin")?;
    ctx.until("k3s refuses the certificate", 10, || Ok(server.shell("muster adopt; test $? = 1").ok()))?;

    for command in ["muster adopt", "muster adopt --yes"] {
        let said = server.refuses(command)?;
        ensure!(said.contains("client-admin.crt") && said.contains("restart"), "{command}: {said}");
    }
    Ok(())
}

/// Waits until the report has just these risks, and returns it.
fn risks(ctx: &Context, host: &Host, wanted: &[&str]) -> Result<Value> {
    let mut last = String::new();
    let report = ctx.until(&format!("the risks are {wanted:?}"), 60, || {
        let said = host.inside(&["muster", "adopt", "--output", "json"], ctx.limit(20))?;
        last = format!("{}{}", said.stdout, said.stderr);
        ensure!(!last.contains(TOKEN), "it prints the token");
        let report: Value = serde_json::from_str(&said.stdout).unwrap_or_default();
        let found = report["risks"].as_array().into_iter().flatten().filter_map(|risk| risk["rule"].as_str());
        let is_whole = report["unchecked"].as_array().is_some_and(Vec::is_empty);
        Ok((is_whole && found.eq(wanted.iter().copied())).then_some(report))
    });
    report.with_context(|| format!("it says {last}"))
}

fn looks(ctx: &mut Context) -> Result<()> {
    let lab = bare(ctx, 2)?;
    let (first, second) = (&lab.hosts[0], &lab.hosts[1]);
    let said = first.inside(&["muster", "adopt"], ctx.limit(20))?;
    ensure!(said.stderr.contains("no k3s server runs here"), "without k3s: {}", said.stderr);

    install(first, "", "")?;
    ensure!(risks(ctx, first, &["no-snapshot", "one-server"])?["datastore"] == "sqlite", "it is not sqlite");
    install(first, "--cluster-init", "")?;
    install(second, "", &format!("K3S_URL='https://{}:6443'\n", first.address()))?;
    let report = risks(ctx, second, &["second-cluster", "no-snapshot", "even-voters"])?;
    let text = second.shell("touch /tmp/before; muster adopt; test $? = 4")?;
    ctx.fact("said", text);
    let written = second
        .shell("find /etc /usr/local /var/lib/muster /run/muster -newer /tmp/before 2>/dev/null; true")?;
    ensure!(written.trim().is_empty(), "it wrote {written}");

    let advice = report["risks"][0]["next"].as_str().unwrap_or_default();
    let line = advice.split('"').nth(1).context("the advice has no line to add")?;
    first.shell(&format!("echo '{line}' >>{CONFIG} && systemctl restart k3s"))?;
    risks(ctx, second, &["no-snapshot", "even-voters"])?;
    if ctx.binaries.real {
        first.shell("k3s etcd-snapshot save")?;
        risks(ctx, second, &["snapshots-local", "even-voters"])?;
    }

    // Two voters cannot lose one, so the first server is removed before it starts empty.
    let cluster = probe::ca_hash(second).context("the cluster's CA")?;
    first.shell("sed -i /^Restart=/d /etc/systemd/system/k3s.service && systemctl daemon-reload")?;
    second.shell(&format!("k3s kubectl delete node {} --wait=false", first.name))?;
    let is_alone = || probe::members(second).is_ok_and(|members| members.voters.len() == 1);
    ctx.until("the second server is the only voter", 90, || Ok(is_alone().then_some(())))?;
    first
        .shell("systemctl stop k3s && rm -r /var/lib/rancher/k3s/server && systemctl start --no-block k3s")?;
    let served = ctx.until("the first server serves a CA", 60, || Ok(probe::ca_hash(first)))?;
    ensure!(served == cluster, "the first server created a second cluster");
    Ok(())
}

/// Where a tool keeps k3s's flags and token.
#[derive(Clone, Copy)]
enum Tool {
    Installer,
    K3sup,
    Ansible,
}

impl Tool {
    fn install(self, lab: &Lab) -> Result<()> {
        let (first, at) = (&lab.hosts[0], lab.hosts[0].address());
        let (url, data) = (format!("https://{at}:6443"), "--data-dir /var/lib/rancher/k3s");
        for (nth, host) in lab.hosts.iter().enumerate() {
            let role = if nth < 3 { "server" } else { "agent" };
            let joins = |token: &str| format!("K3S_TOKEN='{}'\nK3S_URL='{url}'\n", token.trim());
            match (self, nth) {
                (Self::Installer, 0) => install(host, "--cluster-init", ""),
                (Self::Installer, _) => install_as(host, role, "", &joins(TOKEN)),
                (Self::K3sup, 0) => install_as(host, role, &format!("--cluster-init --tls-san {at}"), ""),
                (Self::K3sup, _) => {
                    let flags = if nth < 3 { format!("--server {url}") } else { String::new() };
                    install_as(
                        host,
                        role,
                        &flags,
                        &joins(&first.shell("cat /var/lib/rancher/k3s/server/node-token")?),
                    )
                }
                (Self::Ansible, 3) => {
                    install_as(host, role, &format!("{data} --server {url}"), &format!("K3S_TOKEN={TOKEN}\n"))
                }
                (Self::Ansible, _) => {
                    let joins =
                        if nth == 0 { "cluster-init: true".to_owned() } else { format!("server: {url}") };
                    host.shell(&format!(
                        "printf '%s\\n' 'token: {TOKEN}' 'tls-san: {at}' '{joins}' >>{CONFIG}"
                    ))?;
                    install_as(host, role, data, "")
                }
            }?;
        }
        Ok(())
    }
}

/// The name, mode, owner, target and checksum of every file that an adoption may touch.
fn files(host: &Host) -> Result<String> {
    host.shell(
        "all() { find /etc/rancher /etc/systemd/system /etc/sysctl.d /etc/modules-load.d /etc/muster /usr/local/bin \
         /var/lib/muster ! -name k3s.yaml ! -name 'persons-*' \"$@\" 2>/dev/null; }; \
         { all -printf '%p %m %U %l\\n'; all -type f -size -1024k -exec sha256sum {} +; } | sort",
    )
}

/// Only the backups and their token may stay.
fn undo_on(host: &Host, before: &str) -> Result<()> {
    let backups = host.shell("ls /var/lib/muster/backups/*.muster-backup 2>/dev/null; true")?;
    let token = host.shell("muster token show 2>/dev/null; true")?;
    let said = run(host, "muster adopt --undo")?;
    if let Some(backup) = backups.lines().last() {
        ensure!(said.contains(KEPT), "{} does not say where its backups are: {said}", host.name);
        let kept = format!("{KEPT}*");
        ensure!(host.shell(&format!("cat {kept}/token"))? == token, "{} has lost the token", host.name);
        host.shell(&format!("test -s {}", backup.replace("/var/lib/muster", &kept)))?;
    }
    // It may also have received its first backup just before the command.
    if said.contains(KEPT) {
        host.shell(&format!("ls {KEPT}*/backups/* && rm -r {KEPT}* && rmdir /var/lib/muster"))?;
    }

    let now = files(host)?;
    let only = |one: &str, other: &str| -> Vec<String> {
        one.lines().filter(|line| !other.lines().any(|same| same == *line)).map(str::to_owned).collect()
    };
    ensure!(now == before, "{} lacks {:?} and has {:?}", host.name, only(before, &now), only(&now, before));
    Ok(())
}

/// Each pod with its containers and their restarts.
fn pods(server: &Host) -> Result<Vec<String>> {
    let list: Value =
        serde_json::from_str(&server.shell("kubectl get --raw /api/v1/namespaces/default/pods")?)?;
    let describe = |pod: &Value| {
        let container = &pod["status"]["containerStatuses"][0];
        format!("{} {} {}", pod["metadata"]["uid"], container["containerID"], container["restartCount"])
    };
    Ok(list["items"].as_array().context("there is no list")?.iter().map(describe).collect())
}

/// Waits for every Node, and starts a pod on each.
fn with_pods(ctx: &Context, lab: &Lab) -> Result<Vec<String>> {
    let server = &lab.hosts[0];
    let is_whole =
        || probe::nodes(server).is_ok_and(|all| all.values().filter(|is| **is).count() == lab.hosts.len());
    ctx.until("every Node is Ready", 90, || Ok(is_whole().then_some(())))?;
    if ctx.binaries.real {
        ctx.until("pods may start", 60, || Ok(server.shell("kubectl get serviceaccount default").ok()))?;
    }
    lab.hosts.iter().try_for_each(|host| workload::start_pod(ctx, server, &host.name, host))?;
    pods(server)
}

fn api(host: &Host) -> Result<SocketAddr> {
    Ok(SocketAddr::new(host.address().parse()?, 6443))
}

/// The settings that the lab's hosts need next to the translated ones.
fn surround(ctx: &Context, host: &Host) -> Result<()> {
    let (drop_in, sources) = upgrade::sources(ctx);
    host.write(drop_in, sources + "\n[host]\nmax-fsync-ms = 10000\n\n[healing]\ngrace-s = 5\ndrain-s = 10\n")
}

fn sqlite(ctx: &mut Context) -> Result<()> {
    let both = bare(ctx, 2)?;
    let (lab, host, new) = (both.part(&both.hosts[..1]), &both.hosts[0], &both.hosts[1]);
    host.shell(&format!("sed -i /^node-ip/d {CONFIG}"))?;
    install_as(host, "server", "", "")?;
    surround(ctx, host)?;
    let (running, before) = (with_pods(ctx, &lab)?, files(host)?);
    let said = host.refuses("muster adopt --yes")?;
    ensure!(said.contains("--accept-outage") && files(host)? == before, "without consent: {said}");

    // Muster is stopped at the moment when k3s has stopped for the copy.
    let hook = "/run/systemd/system/k3s.service.d/hook.conf";
    host.write(hook, "[Service]\nExecStopPost=systemctl stop --no-block muster\nExecStopPost=sleep 1\n")?;
    host.shell("systemctl daemon-reload && systemd-run -q -u adopts muster adopt --yes --accept-outage")?;
    let has_ended = "grep -q 'was stopped' /var/lib/muster/ledger.json && ! systemctl -q is-active muster";
    ctx.until("k3s runs without Muster", 60, || Ok(host.shell(has_ended).and_then(|_| pods(host)).ok()))?;
    host.shell(&format!("systemctl stop adopts; rm {hook}"))?;
    undo_on(host, &before)?;

    // k3s cannot rename its sqlite file, and ends with an etcd that it would use from then on.
    let obstacle = "/var/lib/rancher/k3s/server/db/state.db.migrated";
    let said =
        run(host, &format!("mkdir -p {obstacle}/x; muster adopt --yes --accept-outage 2>&1; test $? = 4"))?;
    ctx.fact("broken_off", said);
    ctx.says(host, "adoption-failed", 30)?;
    host.shell(&format!("rm -r {obstacle} && test ! -e /var/lib/rancher/k3s/server/db/etcd/member"))?;
    undo_on(host, &before)?;
    ctx.until("sqlite has the pods", 60, || Ok(pods(host).ok().filter(|now| *now == running)))?;

    let client = Writer::start(&lab.net(), host, api(host)?)?;
    ctx.fact("moved", run(host, "muster adopt --yes --accept-outage 2>&1")?);
    host.exits_with(&[1], "grep -r node-ip /etc/muster")?;
    let outage = client.stop(&[])?.outage();
    ctx.fact("outage_seconds", outage);
    let list: Value = serde_json::from_str(&host.shell("kubectl get --raw /api/v1/nodes")?)?;
    let revision = list["items"][0]["metadata"]["resourceVersion"].as_str().unwrap_or_default();
    ensure!(revision.len() > 11, "the revision {revision} may be below one that a client has from sqlite");

    // The other tool's unit would create a new cluster now.
    let db = "/var/lib/rancher/k3s/server/db";
    host.shell(&format!("systemctl stop k3s && mv {db} {db}.away && systemctl start k3s && test ! -e {db}"))?;
    ctx.says(host, "gate-watched-empty", 30)?;
    host.shell(&format!("mv {db}.away {db} && systemctl start k3s"))?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    ctx.fact("taken_over", run(host, "muster adopt --take-over --accept-outage --yes 2>&1")?);
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ensure!(pods(host)? == running, "the pods were {running:?}, and are {:?}", pods(host)?);

    new.shell(&format!("rm -r {CONFIG} {CONFIG}.d /usr/local/bin/k3s"))?;
    let said = host.refuses("muster invite --worker")?;
    let token = host.shell("cat /var/lib/rancher/k3s/server/token")?;
    let password = token.trim().rsplit(':').next().unwrap_or_default();
    ensure!(said.contains("one password") && !said.contains(password), "a worker gets the servers' password");
    join(ctx, host, "", new)?;
    ctx.formed(&both, &both.hosts, 1, 60)?;
    host.power_cut()?;
    host.start()?;
    ctx.formed(&both, &both.hosts, 1, 90)?;
    upgrades_and_restores(ctx, &both, 1)
}

fn grows(ctx: &mut Context) -> Result<()> {
    let lab = bare(ctx, 3)?;
    let (first, agents) = (&lab.hosts[0], &lab.hosts[1..]);
    install(first, "", "")?;
    first.write("/etc/muster/conf.d/70-lab.toml", "[host]\nmax-fsync-ms = 10000\n")?;
    let joins = format!("K3S_TOKEN='{TOKEN}'\nK3S_URL='https://{}'\n", api(first)?);
    for agent in agents {
        agent.shell(&format!("rm -r {CONFIG}.d"))?;
        install_as(agent, "agent", "", &joins)?;
    }
    with_pods(ctx, &lab)?;
    run(first, "muster adopt --yes --accept-outage")?;
    agents.iter().try_for_each(|agent| join(ctx, first, "", agent))?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    run(first, "muster adopt --take-over --accept-outage --yes")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ctx.fact("grown", run(first, "muster up --servers 3 2>&1")?);
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    for server in agents {
        let list: Value = serde_json::from_str(&server.shell("kubectl get --raw /api/v1/nodes")?)?;
        let revision = list["items"][0]["metadata"]["resourceVersion"].as_str().unwrap_or_default();
        ensure!(
            revision.len() > 11,
            "{} has other data than the first server: revision {revision}",
            server.name
        );
    }
    ctx.until("the change is over, and no machine differs", 120, || {
        let is_over = |host: &Host| host.status_text().is_some_and(|text| !text.contains("settings-"));
        let is_same = first.shell("muster config diff")?.contains("No machine differs");
        Ok((is_same && lab.hosts.iter().all(is_over)).then_some(()))
    })?;
    encryption::by_revision(ctx, &lab)
}

fn upgrades_and_restores(ctx: &Context, lab: &Lab, servers: usize) -> Result<()> {
    let (good, server) = (&upgrade::good(ctx), lab.hosts.iter().find(|host| heal::role(host) == "server"));
    let server = server.context("there is no server")?;
    lab.hosts.iter().try_for_each(|host| upgrade::put(host, good))?;
    run(server, &format!("muster upgrade k3s {} --yes", upgrade::short(good)))?;
    upgrade::reaches(ctx, lab, good, 400)?;
    ctx.formed(lab, &lab.hosts, servers, 60)?;
    run(server, "muster backup now")?;
    workload::start_pod(ctx, server, "later", server)?;
    run(server, "muster recover --from latest --yes --wait")?;
    ctx.formed(lab, &lab.hosts, servers, 180)?;
    let names = workload::pods_on(server, server)?;
    ensure!(!names.contains(&"later".to_owned()), "the restore has kept a later pod: {names:?}");
    Ok(())
}

/// Invites the others from a server that Muster watches, and takes all over. No write fails twice, and no pod restarts.
fn take_over(ctx: &mut Context, lab: &Lab, first: &Host, running: &[String]) -> Result<()> {
    let said = first.refuses("muster adopt --take-over --yes")?;
    ensure!(said.contains("does not answer on these servers"), "without the other servers: {said}");
    let client = Writer::with_retry(&lab.net(), first, api(&lab.hosts[0])?, Some(api(&lab.hosts[1])?))?;
    for host in lab.hosts.iter().filter(|host| host.name != first.name) {
        join(ctx, first, "", host)?;
    }
    ctx.formed(lab, &lab.hosts, 3, 60)?;
    ctx.fact("watched", first.shell("muster status; muster why; true")?);
    ctx.fact("taken_over", run(first, "muster adopt --take-over --yes 2>&1")?);
    ctx.formed(lab, &lab.hosts, 3, 60)?;
    let met = client.stop(&lab.hosts)?;
    ctx.fact("writes", met.writes);
    ensure!(met.lost.is_empty(), "{} of {} writes lost: {:?}", met.lost.len(), met.writes, met.lost);
    ensure!(pods(first)? == running, "the pods were {running:?}, and are {:?}", pods(first)?);
    Ok(())
}

/// An agent in a unit of another name is refused, and the advised commands lead to the usual files.
fn renames_its_unit(agent: &Host) -> Result<()> {
    let before = files(agent)?;
    run(
        agent,
        "cd /etc/systemd/system && systemctl disable --now k3s-agent && sed -i s/k3s-agent/k3s-node/ k3s-agent.service && \
         for end in service service.env; do mv k3s-agent.$end k3s-node.$end; done && systemctl daemon-reload && \
         systemctl enable --now k3s-node",
    )?;
    let said = agent.refuses("muster adopt --yes")?;
    run(agent, said.split('`').nth(1).with_context(|| format!("no command in: {said}"))?)?;
    ensure!(files(agent)? == before, "the advice has left other files: {}", files(agent)?);
    Ok(())
}

fn undo(ctx: &mut Context) -> Result<()> {
    let lab = bare(ctx, 4)?;
    Tool::Installer.install(&lab)?;
    let running = with_pods(ctx, &lab)?;
    lab.hosts[..2].iter().try_for_each(|host| surround(ctx, host))?;
    renames_its_unit(&lab.hosts[3])?;
    let before = lab.hosts.iter().map(files).collect::<Result<Vec<_>>>()?;
    let [one, other] = std::thread::scope(|scope| {
        let begin = |nth: usize| {
            let host = &lab.hosts[nth];
            scope.spawn(move || run(host, "muster adopt --yes"))
        };
        [begin(0), begin(1)].map(|thread| thread.join().expect("the command does not panic"))
    });
    let (first, refusal) = match (one, other) {
        (Ok(_), Err(refusal)) => (&lab.hosts[0], refusal),
        (Err(refusal), Ok(_)) => (&lab.hosts[1], refusal),
        both => anyhow::bail!("exactly one may begin: {both:?}"),
    };
    ensure!(refusal.to_string().contains(&format!("has begun on {}", first.name)), "{refusal}");
    take_over(ctx, &lab, first, &running)?;

    first.shell("ls /var/lib/muster/backups/*.muster-backup").context("the take-over has made no backup")?;
    lab.hosts.iter().zip(&before).rev().try_for_each(|(host, before)| undo_on(host, before))?;
    lab.hosts[0].shell("systemctl restart k3s")?;
    lab.hosts[3].shell("systemctl restart k3s-agent")?;
    ensure!(pods(&lab.hosts[0])? == running, "a pod has restarted");
    lab.hosts.iter().try_for_each(crate::belongings::verify_and_release)
}

fn survives(ctx: &mut Context, tool: Tool) -> Result<()> {
    let lab = bare(ctx, 4)?;
    tool.install(&lab)?;
    let (running, (first, rest)) = (with_pods(ctx, &lab)?, (&lab.hosts[0], &lab.hosts[1..]));
    surround(ctx, first)?;
    run(first, "muster adopt --yes")?;
    take_over(ctx, &lab, first, &running)?;

    first.power_cut()?;
    let is_replaced = |names: &[String]| names.len() == 3 && !names.contains(&first.name);
    heal::voters(ctx, rest, &is_replaced, "the agent votes in its place", heal::NOTICED + heal::FILLED)?;
    first.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    let said = first.refuses("muster adopt --undo")?;
    ensure!(said.contains("Nothing was changed"), "an agent gets back files that create a cluster: {said}");
    upgrades_and_restores(ctx, &lab, 3)
}

/// Servers from k3s's installer that Muster watches.
fn watched(ctx: &mut Context, servers: u8) -> Result<Lab> {
    let lab = bare(ctx, servers)?;
    Tool::Installer.install(&lab)?;
    with_pods(ctx, &lab)?;
    let first = &lab.hosts[0];
    surround(ctx, first)?;
    run(first, "muster adopt --yes")?;
    lab.hosts[1..].iter().try_for_each(|host| join(ctx, first, "", host))?;
    ctx.formed(&lab, &lab.hosts, servers.into(), 60)?;
    Ok(lab)
}

fn damaged_ledger(ctx: &mut Context) -> Result<()> {
    let lab = watched(ctx, 1)?;
    let host = &lab.hosts[0];
    host.shell(&format!(
        "systemctl stop muster && truncate -s 20 {LEDGER} && rm -f /run/muster/status.json"
    ))?;
    let done = host.inside(&["muster", "uninstall", "--yes"], ctx.limit(60))?;
    run(host, "systemctl restart k3s && systemctl is-active k3s")
        .with_context(|| format!("k3s does not start after: {}{}", done.stdout, done.stderr))?;
    ctx.until("the API answers", 60, || Ok(pods(host).ok().map(drop)))
}

fn early_restore(ctx: &mut Context) -> Result<()> {
    let lab = watched(ctx, 3)?;
    lab.hosts[0].shell("systemd-run -q muster adopt --take-over --yes")?;
    let step = |host: &Host| {
        let file: Value = serde_json::from_slice(&host.read(LEDGER)?).ok()?;
        let ledger: Value = serde_json::from_str(file["ledger"].as_str()?).ok()?;
        Some(ledger["record"]["adoption"]["step"].clone())
    };
    let first = ctx.until("a server has its turn", 90, || {
        Ok(lab.hosts.iter().find(|host| step(host).is_some_and(|step| step.get("trying").is_some())))
    })?;
    // Muster does not replace a unit that has a line of the operator's.
    for host in crate::scenarios::context::without(&lab, first) {
        host.shell("printf '\\nNice=1\\n' >>/etc/systemd/system/k3s.service")?;
    }
    ctx.until("that server is taken over", 90, || Ok(step(first).filter(|step| step == "done")))?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    run(first, "muster backup now")?;
    let before = pid(first, "k3s")?;
    let done = first.inside(&["muster", "recover", "--from", "latest", "--yes"], ctx.limit(120))?;
    ctx.throughout(15, || {
        ensure!(pid(first, "k3s")? == before, "k3s is stopped for a restore that the watched servers ignore");
        Ok(())
    })?;
    ensure!(!done.success() && done.stderr.contains("--take-over"), "{}{}", done.stdout, done.stderr);
    Ok(())
}
