//! Clusters that form as they should.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use crate::conf;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::address::floating::holders_of;
use crate::scenarios::context::{CLOSELY, Context, founder, without};
use crate::scenarios::healing::heal::agent_leaves;
use crate::wire::{GOSSIP, Tap};
use crate::{net, rules};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "late-joiner",
        "a later host with a taken name stays out until it is renamed; it becomes an agent, like one that wants to be a server",
        late_joiner,
    ),
    Scenario::new(
        "formation",
        "five identical hosts become three voters and two agents, with one certificate; no secret can be read anywhere",
        formation,
    ),
    Scenario::new(
        "only-ipv6",
        "four hosts without any address of IPv4 become three voters and an agent, which leaves and returns",
        only_ipv6,
    ),
    Scenario::new("promotion", "new servers get their votes without k3s's timer", promotion),
    Scenario::new("one-machine", "one host, one server, embedded etcd", one_machine),
    Scenario::new(
        "one-machine-by-hand",
        "a machine without configuration: `muster up --servers 1`, and a reboot",
        by_hand,
    ),
];

pub(super) fn formation(ctx: &mut Context) -> Result<()> {
    let began = Instant::now();
    let lab = ctx.cluster().servers(3).agents(2).default_waits().off()?;
    let tap = Tap::start(&lab.net(), GOSSIP)?;
    lab.start(&lab.hosts)?;
    let rows = ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ctx.fact_seconds("formed_seconds", began);
    let certificate = ctx.certificate(&lab.hosts)?;
    ensure!(certificate.era == 1, "the first cluster is of era {}", certificate.era);
    ensure!(certificate.ca_hash.len() == 64, "`{}` is no SHA-256", certificate.ca_hash);
    let founder = founder(&lab, &certificate)?;
    ctx.fact("founder", founder.name.clone());
    ctx.fact("cluster_id", certificate.cluster_id.clone());
    let agents: Vec<String> = rows.iter().filter(|r| r.role == "agent").map(|r| r.name.clone()).collect();
    ensure!(agents.len() == 2, "two agents expected, found {agents:?}");
    ctx.fact("agents", agents);
    for host in &lab.hosts {
        ensure!(!host.armed(), "{} is still configured to found a cluster", host.name);
    }
    let phases: serde_json::Map<String, serde_json::Value> = founder
        .status()
        .unwrap_or_default()
        .phases()
        .into_iter()
        .map(|(phase, seconds)| (phase, seconds.into()))
        .collect();
    ctx.fact("founder_phases", phases);
    crate::scenarios::discovery::hostile::secrets(ctx, &lab, &tap)
}

fn promotion(ctx: &mut Context) -> Result<()> {
    let no_timer = "[Manager]\nDefaultEnvironment=K3S_STANDIN_LEARNER_SECONDS=3600\n";
    let lab = ctx
        .cluster()
        .servers(3)
        .default_waits()
        .file("/etc/systemd/system.conf.d/60-timer.conf", no_timer)
        .up()?;
    let has_asked = |host: &&Host| host.shell("muster log --output json | grep -q promote-learner").is_ok();
    let asked = lab.hosts.iter().filter(has_asked).count();
    ctx.fact("asked", asked);
    // A real k3s keeps its timer, which is sometimes first.
    ensure!(asked == 2 || (ctx.binaries.real && asked == 1), "{asked} servers asked for their votes");
    Ok(())
}

/// k3s's own ports are on `[::1]` alone there.
pub(super) fn only_ipv6(ctx: &mut Context) -> Result<()> {
    let lab = ctx
        .cluster()
        .servers(3)
        .agents(1)
        .default_waits()
        .configure(|conf| conf.seeds = (1..=3).map(|index| format!("{}{index}", net::NETWORK6)).collect())
        .off()?;
    let floating = format!("{}f0", net::NETWORK6);
    for host in &lab.hosts {
        lab.net().only_ipv6(host.index)?;
        let networks = "k3s.cluster-cidr = \"fd42::/56\"\nk3s.service-cidr = \"fd43::/112\"\n";
        host.write(conf::DROP_IN, format!("{networks}api.floating-address = \"{floating}\"\n"))?;
    }
    let began = Instant::now();
    lab.start(&lab.hosts)?;
    let rows = ctx.formed(&lab, &lab.hosts, 3, 60)?;
    ctx.fact_seconds("formed_seconds", began);
    let certificate = ctx.certificate(&lab.hosts)?;
    ensure!(certificate.founder_address.starts_with(net::NETWORK6), "{}", certificate.founder_address);
    let url = format!("https://[{floating}]:6443/ping");
    let answers = |what: &str| {
        ctx.until(what, 30, || {
            let asked = lab.net().on_switch("curl").args(["-skf", "-m", "2", &url]).ok();
            Ok(asked.is_ok_and(|text| text == "pong").then_some(()))
        })
    };
    answers("the floating address answers")?;
    let [first] = holders_of(&floating, &lab.net(), &lab.hosts)[..] else { bail!("no holder") };
    let stopped = lab.hosts.iter().find(|host| host.index == first).context("the holder")?;
    stopped.shell("systemctl stop muster")?;
    let moved = Instant::now();
    ctx.until_every(CLOSELY, "another server has it", 15, || {
        let now = holders_of(&floating, &lab.net(), &lab.hosts);
        ensure!(now.len() <= 1, "the address is on two servers");
        Ok((now != [first] && now.len() == 1).then_some(()))
    })?;
    answers("it answers there")?;
    ctx.fact_seconds("address_moved_seconds", moved);
    stopped.shell("systemctl start muster")?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    let row = rows.iter().find(|row| row.role == "agent").context("no agent")?;
    let agent = lab.host(&row.name)?.clone();
    // The agent reaches the API through its own balancer, and a server removes the Node by its own route.
    let leaves = Instant::now();
    agent_leaves(ctx, &without(&lab, &agent), &agent)?;
    ctx.fact_seconds("left_seconds", leaves);
    Ok(())
}

pub(super) fn one_machine(ctx: &mut Context) -> Result<()> {
    let began = Instant::now();
    let lab = ctx.cluster().servers(1).default_waits().up()?;
    ctx.fact_seconds("formed_seconds", began);
    let certificate = ctx.certificate(&lab.hosts)?;
    let host = &lab.hosts[0];
    let etcd = host.path("/var/lib/rancher/k3s/server/db/etcd").is_dir();
    ensure!(etcd, "there is no embedded etcd on {}", host.name);
    ctx.fact("cluster_id", certificate.cluster_id);
    Ok(())
}

/// A machine without any configuration, where a person has put the binary and a k3s and types one command.
pub(super) fn by_hand(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().without_muster().off()?;
    let host = &lab.hosts[0];
    for file in [conf::CONFIG_FILE, conf::TOKEN_FILE, "/etc/systemd/system/muster.service"] {
        fs::remove_file(host.path(file))?;
    }
    fs::rename(host.path("/usr/local/bin/muster"), host.path("/root/muster"))?;
    if let Some(text) = ctx.conf().surroundings() {
        host.write("/etc/muster/conf.d/10-lab.toml", text)?;
    }
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(30))?;
    let began = Instant::now();
    let command = [
        "/root/muster",
        "up",
        "--servers",
        "1",
        "--k3s-version",
        &lab.version,
        "--k3s-sources",
        conf::K3S_SOURCE,
    ];
    let said = host.inside(&command, ctx.limit(60))?;
    ensure!(said.success(), "muster up: {}\n{}\n{}", said.status, said.stdout, said.stderr);
    ctx.fact_seconds("formed_seconds", began);
    // Without the service manager's state and progress lines, a user would not know what is happening.
    for words in ["installed /usr/local/bin/muster", "founding", "serving"] {
        ensure!(said.stdout.contains(words), "`muster up` does not say `{words}`: {}", said.stdout);
    }
    ctx.fact("lines", said.stdout.lines().count());
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    // The setup persists: after a reboot the same cluster serves.
    let before = ctx.certificate(&lab.hosts)?;
    host.reboot()?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == before.identity(), "the certificate changed");
    let nodes = host.shell("kubectl get nodes")?;
    ensure!(nodes.contains("node1"), "kubectl shows no node: {nodes}");
    let again = host.inside(&["muster", "up", "--servers", "1"], ctx.limit(60))?;
    ensure!(again.success(), "muster up, once more: {}\n{}", again.stdout, again.stderr);
    Ok(())
}

pub(super) fn late_joiner(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).default_waits().up()?;
    let before = ctx.certificate(&lab.hosts)?;
    let twin = ctx.add_host(&mut lab, 4, "node2")?;
    twin.start()?;
    ctx.complains(&twin, &rules::NAME_TAKEN, 45)?;
    ctx.formed(&lab, &lab.hosts[..3], 3, 10).context("the rest was disturbed")?;
    twin.write("/etc/hostname", "node4\n")?;
    twin.shell("hostname node4")?;
    let late = Host { name: "node4".to_owned(), ..twin };
    lab.hosts[3] = late.clone();
    let began = Instant::now();
    let eager = ctx.add_host(&mut lab, 5, "node5")?;
    eager.write(conf::DROP_IN, "role = \"server\"\n")?;
    eager.start()?;
    let why = ctx.says(&eager, rules::SERVERS_FULL, 60)?;
    ctx.fact("line", format!("{}: {}", why.rule, why.detail));
    let rows = ctx.formed(&lab, &lab.hosts, 3, 60)?;
    ctx.fact_seconds("joined_seconds", began);
    for host in [&late, &eager] {
        let row = rows.iter().find(|row| row.index == host.index);
        let role = row.map(|row| row.role.clone()).unwrap_or_default();
        ensure!(role == "agent", "{} became `{role}`, not an agent", host.name);
    }
    ensure!(ctx.certificate(&lab.hosts)?.identity() == before.identity(), "the certificate changed");
    // The joined host works: it reaches the cluster's API through its own agent.
    let ping = late.inside(&["ping", "-c1", "-W2", "node1"], Duration::from_secs(5))?;
    ensure!(ping.success(), "{} does not reach node1", late.name);
    Ok(())
}
