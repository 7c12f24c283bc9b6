//! Hosts that find each other by only one method. They may not create a cluster: the scenarios check which
//! peers each one sees.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::net::{self, GATEWAY};
use crate::process::Process;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::setup::layer;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "only-remembered",
        "every source is dead but the ledger: after a power cut the hosts find each other",
        remembered,
    ),
    Scenario::new("only-sweep", "five hosts that know a token and nothing else find each other", sweep),
    Scenario::new(
        "two-sweeps",
        "two tokens on one segment, both swept: each group finds itself and nobody else",
        two_sweeps,
    ),
    Scenario::new(
        "late-card",
        "a host with only a public address gets its private one later, and finds the others",
        late_card,
    ),
    Scenario::new("only-mdns", "five hosts find each other by multicast DNS", mdns),
    Scenario::new(
        "only-dns",
        "five hosts find each other by a real name server whose records change while they join",
        dns,
    ),
    Scenario::new("only-exec", "five hosts find each other by a program", exec),
];

const NEVER: &str = "founding = \"never\"\n";

/// Hosts without seeds, each with this drop-in; they are not powered on.
///
/// They wait for more founders than exist, so all of them gossip. With `founding = "never"`, a slow host would only
/// poll, and members do not list every poller to another one.
fn lab(ctx: &mut Context, hosts: u8, told: &str) -> Result<Lab> {
    let lab = ctx
        .cluster()
        .servers(3)
        .agents(hosts - 3)
        .default_waits()
        .configure(|conf| {
            conf.seeds = Vec::new();
            conf.founders = Some(7);
        })
        .off()?;
    for host in &lab.hosts {
        host.write(conf::DROP_IN, told)?;
    }
    Ok(lab)
}

/// Whether a host sees exactly these others live.
fn sees(host: &Host, group: &[Host]) -> bool {
    let status = host.status().unwrap_or_default();
    let live: BTreeSet<_> = status.peers.iter().filter(|p| p.live).map(|p| p.name.clone()).collect();
    let wanted: BTreeSet<_> =
        group.iter().filter(|other| other.index != host.index).map(|other| other.name.clone()).collect();
    live == wanted
}

/// Waits until the hosts of a group see each other and no other host.
fn meet(ctx: &Context, group: &[Host], seconds: u64) -> Result<()> {
    ctx.until("all see each other", seconds, || Ok(group.iter().all(|host| sees(host, group)).then_some(())))
}

/// The result of `muster discover` for one source, while the agent runs.
fn discovered(host: &Host, source: &str) -> Result<Vec<String>> {
    let said = host.inside(&["muster", "discover", "--output", "json"], Duration::from_secs(30))?;
    let report: Value = serde_json::from_str(&said.stdout)
        .with_context(|| format!("muster discover: {} {}", said.stdout, said.stderr))?;
    let row = report["sources"].as_array().into_iter().flatten().find(|row| row["source"] == source);
    let row = row.with_context(|| format!("no source {source}: {report}"))?;
    let addresses = row["addresses"].as_array().with_context(|| format!("{source} gave no answer: {row}"))?;
    Ok(addresses.iter().filter_map(Value::as_str).map(str::to_owned).collect())
}

/// Checks that a source names every other host.
fn names_all(host: &Host, source: &str, group: &[Host]) -> Result<()> {
    let found = discovered(host, source)?;
    for other in group.iter().filter(|other| other.index != host.index) {
        let address = format!("{}:7846", other.address());
        ensure!(found.contains(&address), "{source} on {} does not name {address}: {found:?}", host.name);
    }
    Ok(())
}

/// A token and nothing else: no seeds, no names, no list.
pub(super) fn sweep(ctx: &mut Context) -> Result<()> {
    let lab = lab(ctx, 5, "")?;
    lab.start(&lab.hosts)?;
    let began = Instant::now();
    meet(ctx, &lab.hosts, 60)?;
    ctx.fact_seconds("met_seconds", began);
    // The hosts share one kernel, and five sweeps at once fill its neighbour table. A pass may miss a host,
    // which the next pass finds.
    let mut missing = String::new();
    let named = ctx.until("a sweep beside the agent names everybody", 30, || {
        match names_all(&lab.hosts[0], "sweep", &lab.hosts) {
            Ok(()) => Ok(Some(())),
            Err(error) => {
                missing = format!("{error:#}");
                Ok(None)
            }
        }
    });
    named.context(missing)
}

/// As at Scaleway, where the private network is attached to a running machine.
fn late_card(ctx: &mut Context) -> Result<()> {
    let lab = lab(ctx, 3, "")?;
    let late = &lab.hosts[0];
    late.write(
        "/etc/systemd/system/muster.service.d/50-scenario.conf",
        "[Service]\nExecStartPre=+/bin/sh -c 'test -e /run/public || sh -e /root/public && touch /run/public'\n",
    )?;
    late.write(
        "/root/public",
        "ip address flush dev host0; ip link add ens2 type veth peer name veth-end\n\
         ip link set veth-end up; ip link set ens2 up; ip address add 203.0.113.1/32 dev ens2\n\
         ip route replace default via 203.0.113.254 dev ens2 onlink\n",
    )?;
    lab.start(&lab.hosts)?;
    let takes = |address: &str| {
        ctx.until(&format!("the host takes {address}"), 60, || {
            Ok(late.status().and_then(|status| status.node.address).filter(|own| own == address))
        })
    };
    takes("203.0.113.1")?;

    late.shell(&format!("ip address add {}/24 dev host0", late.address()))?;
    takes(&late.address())?;
    meet(ctx, &lab.hosts, 60)
}

/// Two groups with different tokens sweep one segment. Each finds only its own members.
pub(super) fn two_sweeps(ctx: &mut Context) -> Result<()> {
    let lab = ctx
        .cluster()
        .agents(3)
        .default_waits()
        .unwatched()
        .configure(|conf| {
            conf.seeds = Vec::new();
            conf.founders = Some(2);
        })
        .off()?;
    let (one, two) = lab.hosts.split_at(2);
    let token = layer::token();
    for host in &lab.hosts {
        host.write(conf::DROP_IN, format!("{NEVER}[discovery]\nsweep.networks = [\"local\"]\n"))?;
    }
    for host in two {
        host.write_mode(conf::TOKEN_FILE, format!("{token}\n"), 0o600)?;
    }
    lab.start(&lab.hosts)?;
    for group in [one, two] {
        meet(ctx, group, 60)?;
    }
    // An agent's sweep stops when its group is complete, perhaps before it reaches the others. A separate
    // sweep covers every address.
    for group in [one, two] {
        let own = vec![format!("{}:7846", group[1].address())];
        // The hosts share one kernel's neighbour table. A full table drops a probe, and the next sweep makes
        // up for it.
        ctx.until(&format!("the sweep of {} finds its own group", group[0].name), 30, || {
            let found = discovered(&group[0], "sweep")?;
            ensure!(found.iter().all(|one| own.contains(one)), "{} found {found:?}", group[0].name);
            Ok((found == own).then_some(()))
        })?;
    }
    for (group, others) in [(one, two), (two, one)] {
        let strangers: BTreeSet<_> = others.iter().map(|host| host.name.clone()).collect();
        for host in group {
            // The others have swept this host by now. It has received their probes and counted them as noise.
            ctx.until(&format!("{} has been knocked at by strangers", host.name), 30, || {
                let heard = host.status().unwrap_or_default().gossip.dropped_unopened > 0;
                if !heard {
                    discovered(&others[0], "sweep")?;
                }
                Ok(heard.then_some(()))
            })?;
            let status = host.status().unwrap_or_default();
            let known = status.peers.iter().find(|peer| strangers.contains(&peer.name));
            ensure!(known.is_none(), "{} knows {:?} of the other group", host.name, known.map(|p| &p.name));
        }
    }
    Ok(())
}

pub(super) fn mdns(ctx: &mut Context) -> Result<()> {
    let lab = lab(ctx, 5, "[discovery]\nmdns = \"on\"\n")?;
    lab.start(&lab.hosts)?;
    let began = Instant::now();
    meet(ctx, &lab.hosts, 60)?;
    ctx.fact_seconds("met_seconds", began);
    let found = discovered(&lab.hosts[0], "mdns")?;
    ensure!(!found.is_empty(), "beside the agent nobody is heard");
    Ok(())
}

/// A name server on the switch.
struct NameServer {
    child: Child,
    records: PathBuf,
}

impl NameServer {
    /// Starts a name server that resolves `peers.lab` to these hosts, and has a service record of that name.
    fn start(lab: &Lab, hosts: &[Host]) -> Result<Self> {
        let records = crate::paths::run_dir(&lab.name).join("records");
        write_records(&records, hosts)?;
        let mut command = Command::new("ip");
        command.args([
            "netns",
            "exec",
            &lab.net().switch(),
            "dnsmasq",
            "--keep-in-foreground",
            "--conf-file=/dev/null",
        ]);
        command.args([
            "--no-resolv",
            "--no-hosts",
            "--user=root",
            "--pid-file=",
            "--bind-interfaces",
            "--local-ttl=1",
        ]);
        command
            .args([&format!("--listen-address={GATEWAY}"), &format!("--addn-hosts={}", records.display())]);
        command.args(["--local=/lab/", "--srv-host=_muster._udp.lab,peers.lab,7846"]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Ok(Self { child: child.context("start dnsmasq")?, records })
    }

    /// Changes the records while the server runs. It rereads them on SIGHUP.
    fn change(&self, hosts: &[Host]) -> Result<()> {
        write_records(&self.records, hosts)?;
        let pid = i32::try_from(self.child.id()).context("process id")?;
        // `ip netns exec` becomes the program: the process is dnsmasq itself.
        let alive = Process::of(pid).is_some();
        ensure!(alive, "dnsmasq has ended");
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGHUP)
            .context("tell dnsmasq")
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn write_records(file: &std::path::Path, hosts: &[Host]) -> Result<()> {
    let text: String = hosts.iter().map(|host| format!("{} peers.lab\n", host.address())).collect();
    fs::write(file, text).with_context(|| format!("write {}", file.display()))
}

/// Records that name some hosts first and all of them later, while hosts are still coming.
pub(super) fn dns(ctx: &mut Context) -> Result<()> {
    let told = format!(
        "[discovery.dns]\nnames = [\"_muster._udp.lab\", \"peers.lab\"]\nservers = [\"{GATEWAY}\"]\n"
    );
    let lab = lab(ctx, 5, &told)?;
    let (first, rest) = lab.hosts.split_at(2);
    let server = NameServer::start(&lab, first)?;
    lab.start(first)?;
    meet(ctx, first, 60)?;
    // The group's list now names no running host, so newcomers cannot be found through old answers.
    server.change(&lab.hosts[1..])?;
    lab.start(rest)?;
    let began = Instant::now();
    meet(ctx, &lab.hosts, 60)?;
    ctx.fact_seconds("met_seconds", began);
    names_all(&lab.hosts[0], "dns", &lab.hosts)
}

pub(super) fn exec(ctx: &mut Context) -> Result<()> {
    let program = "/usr/local/bin/peers";
    let lab = lab(ctx, 5, &format!("[discovery.exec]\ncommand = [\"{program}\", \"lab\"]\n"))?;
    let lines: String =
        (1..=5).map(|index| format!("echo '{{\"address\":\"{}\"}}'\n", net::address(index))).collect();
    for host in &lab.hosts {
        host.write_mode(program, format!("#!/bin/sh\necho '# peers of' \"$1\"\n{lines}"), 0o755)?;
    }
    lab.start(&lab.hosts)?;
    let began = Instant::now();
    meet(ctx, &lab.hosts, 60)?;
    ctx.fact_seconds("met_seconds", began);
    names_all(&lab.hosts[4], "exec", &lab.hosts)
}

/// Every configured source is dead, and the peers in the ledger are enough.
pub(super) fn remembered(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).agents(1).default_waits().losing_unsynced_data().up()?;
    for host in &lab.hosts {
        ctx.until(&format!("{} remembers", host.name), 30, || {
            Ok((!discovered(host, "remembered")?.is_empty()).then_some(()))
        })?;
    }
    for host in &lab.hosts {
        host.power_cut()?;
        // These addresses are unused, no name server answers, the program fails, and the file is missing.
        let dead = "seeds = [\"10.77.0.200\", \"no-such-host.invalid\"]\n[discovery]\nfile = \"/nowhere/peers\"\n\
                    dns.names = [\"peers.lab\"]\ndns.servers = [\"10.77.0.201\"]\nexec.command = [\"/bin/false\"]\n\
                    aws.find = \"group\"\naws.metadata = \"http://127.0.0.1:9\"\n";
        host.write(conf::DROP_IN, dead)?;
    }
    lab.start(&lab.hosts)?;
    let began = Instant::now();
    meet(ctx, &lab.hosts, 60)?;
    ctx.fact_seconds("met_seconds", began);
    let said = lab.hosts[0].inside(&["muster", "discover"], Duration::from_secs(40))?;
    for words in ["remembered", "/nowhere/peers is not there", "unknown"] {
        ensure!(said.stdout.contains(words), "`muster discover` does not say `{words}`: {}", said.stdout);
    }
    Ok(())
}
