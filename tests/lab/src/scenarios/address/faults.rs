//! The floating address in a partitioned network, on an interface that changes, on a suspended machine, and
//! with two clusters on one network.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::floating::{ADDRESS, SETTINGS, holder, holders, run_on_all, spreads};
use crate::database::Kind;
use crate::faults;
use crate::host::Host;
use crate::lab::{Lab, all};
use crate::net::GATEWAY;
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::wire::on_switch;
use crate::writer::Writer;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "address-cut",
        "the address's holder is cut off from the others: each side has it, clients reach the quorum, and one holder remains afterwards",
        cut,
    ).after("address-returns"),
    Scenario::new(
        "address-returns",
        "networkd restarts on the address's holder, its card goes off and on, and the machine sleeps until another has the address",
        returns,
    ).after("address-moves"),
    Scenario::new(
        "address-direct-clients",
        "a client reaches k3s itself while every Muster is stopped; no write fails at the next hand-over",
        hand_over_direct_clients,
    ),
    Scenario::new(
        "address-busy-clients",
        "the address moves by plan three times while nine clients write; no write fails",
        hand_over_busy_clients,
    ),
    Scenario::new(
        "address-mute-rival",
        "the holder gives way to a server whose Muster is stopped, and an idle client learns of the move",
        give_way_to_mute_rival,
    ),
    Scenario::new(
        "address-kube-vip",
        "kube-vip adds the address on a server: the holder gives way, Muster leaves it alone, and takes over when it is gone",
        give_way_to_kube_vip,
    ),
    Scenario::new(
        "address-database",
        "servers on a PostgreSQL have a floating address: its holder loses its power, and the database is away for a while",
        database,
    ),
    Scenario::new(
        "address-groups",
        "a second group on the network founds nothing while it has the address of the first cluster, and a cluster with one of its own",
        groups,
    ),
];

/// The holder is cut off from the other servers, but not from the clients.
pub(super) fn cut(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).file(SETTINGS.0, SETTINGS.1).up()?;
    let first = holder(ctx, &lab, "a server has the address", 30, None)?;
    let others = without(&lab, &first);

    lab.set_faults(&faults::partition(&[vec![first.index], others.iter().map(|host| host.index).collect()]))?;
    let began = Instant::now();
    ctx.until("each side has it", 10, || Ok((holders(&lab.net(), &lab.hosts).len() == 2).then_some(())))?;
    ctx.fact_seconds("cut_off_seconds", began);

    let card = first.shell("cat /sys/class/net/host0/address")?;
    let mut last_wrong = Instant::now();
    ctx.until("clients stay with the quorum", 60, || {
        answers(ctx, &lab)?;
        if lab.net().on_switch("ip").args(["neighbour", "show", ADDRESS]).ok()?.contains(card.trim()) {
            last_wrong = Instant::now();
        }
        Ok((last_wrong.elapsed() > Duration::from_secs(5) && began.elapsed() > Duration::from_secs(20))
            .then_some(()))
    })?;

    lab.set_faults(&[])?;
    let began = Instant::now();
    holder(ctx, &lab, "only the side with the quorum has it", 3, Some(&first))?;
    ctx.fact_seconds("settled_seconds", began);
    ctx.formed(&lab, &lab.hosts, 3, 90).map(drop)
}

fn give_way_to_mute_rival(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).file(SETTINGS.0, SETTINGS.1).up()?;
    let first = holder(ctx, &lab, "a server has the address", 30, None)?;
    let rival = &without(&lab, &first)[0];
    let read_cache = || lab.net().on_switch("ip").args(["neighbour", "show", ADDRESS]).ok();

    // The client sends nothing afterwards, so only an announcement changes its cache.
    answers(ctx, &lab)?;
    let card = first.shell("cat /sys/class/net/host0/address")?;
    ensure!(read_cache()?.contains(card.trim()), "the client does not know the holder");

    rival.shell(&format!("systemctl stop muster && ip address add {ADDRESS}/32 dev host0"))?;
    holder(ctx, &lab, "only the rival has the address", 40, Some(&first))?;
    let card = rival.shell("cat /sys/class/net/host0/address")?;
    ctx.until("the client knows the rival", 3, || Ok(read_cache()?.contains(card.trim()).then_some(())))?;

    rival.shell("systemctl start muster")?;
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}

fn give_way_to_kube_vip(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).file(SETTINGS.0, SETTINGS.1).up()?;
    let first = holder(ctx, &lab, "a server has the address", 30, None)?;
    let leader = &without(&lab, &first)[0];

    leader.shell(&format!("ip address add {ADDRESS}/32 dev host0 preferred_lft 0"))?;
    holder(ctx, &lab, "only kube-vip's leader has the address", 40, Some(&first))?;
    leader.shell("systemctl restart muster")?;
    ctx.until("the other program is reported", 20, || {
        Ok(leader.shell("muster health --all; true")?.contains("kube-vip").then_some(()))
    })?;
    ctx.throughout(6, || {
        let shown = leader.shell(&format!("ip address show to {ADDRESS}"))?;
        ensure!(shown.contains("valid_lft forever"), "Muster has changed kube-vip's address: {shown}");
        ensure!(holders(&lab.net(), &lab.hosts) == [leader.index], "a second machine has the address");
        Ok(())
    })?;

    leader.shell(&format!("ip address delete {ADDRESS}/32 dev host0"))?;
    holder(ctx, &lab, "Muster has taken the address", 30, None)?;
    answers(ctx, &lab)?;
    ctx.until("the report ends", 20, || {
        Ok((!leader.shell("muster health --all; true")?.contains("kube-vip")).then_some(()))
    })
}

fn hand_over_direct_clients(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).file(SETTINGS.0, SETTINGS.1).up()?;
    let first = holder(ctx, &lab, "a server has the address", 30, None)?;
    let others = without(&lab, &first);
    run_on_all(&others, "systemctl stop muster")?;
    first.shell("systemctl stop muster")?;

    let at = SocketAddr::new(ADDRESS.parse()?, 6443);
    let writer = Writer::start(&lab.net(), &first, at)?;
    ctx.until("the writer is connected", 30, || {
        Ok(first
            .shell(&format!("ss -Htn state established src {at} dst {GATEWAY}"))?
            .lines()
            .next()
            .map(drop))
    })?;
    first.shell("systemctl start muster")?;
    run_on_all(&others, "systemctl start muster")?;
    ctx.formed(&lab, &lab.hosts, 3, 60)?;
    ensure!(holders(&lab.net(), &lab.hosts) == [first.index], "the address has moved too early");

    first.shell("systemctl stop muster")?;
    holder(ctx, &lab, "another server has the address", 15, Some(&first))?;
    ctx.throughout(2, || Ok(()))?;
    let met = writer.stop(&lab.hosts)?;
    ctx.fact("writes", met.writes);
    ensure!(met.lost.is_empty(), "{} of {} writes failed: {:?}", met.lost.len(), met.writes, met.lost);
    Ok(())
}

/// So many clients never pause at the same moment.
fn hand_over_busy_clients(ctx: &mut Context) -> Result<()> {
    const WRITERS: usize = 9;
    const MOVES: usize = 3;
    let lab = ctx.cluster().servers(3).file(SETTINGS.0, SETTINGS.1).up()?;
    let mut current = holder(ctx, &lab, "a server has the address", 30, None)?;
    let at = SocketAddr::new(ADDRESS.parse()?, 6443);
    let start = |host| Writer::start(&lab.net(), host, at);
    let writers = lab.hosts.iter().cycle().take(WRITERS).map(start).collect::<Result<Vec<_>>>()?;

    for _ in 0..MOVES {
        ctx.throughout(2, || Ok(()))?;
        current.shell("systemctl stop muster")?;
        let next = holder(ctx, &lab, "another server has the address", 15, Some(&current))?;
        current.shell("systemctl start muster")?;
        ctx.formed(&lab, &lab.hosts, 3, 60)?;
        current = next;
    }

    let results = writers.into_iter().map(|writer| writer.stop(&lab.hosts)).collect::<Result<Vec<_>>>()?;
    ctx.fact("writes", results.iter().map(|met| met.writes).sum::<usize>());
    ctx.fact("slowest_write_ms", results.iter().map(|met| met.slowest).max().unwrap_or(0));
    let lost = Vec::from_iter(results.iter().flat_map(|met| &met.lost));
    ensure!(lost.is_empty(), "{} writes failed: {lost:?}", lost.len());
    Ok(())
}

/// A second group is given the address of an existing cluster: it creates no cluster, and reports why. With
/// its own address it creates one, and each cluster has its address.
pub(super) fn groups(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).agents(1).default_waits().off()?;
    let [one, other] = &lab.hosts[..] else { anyhow::bail!("two hosts are needed") };
    for host in &lab.hosts {
        host.write(SETTINGS.0, SETTINGS.1)?;
        // No cluster is created next to a machine that answers under another token.
        let own = host.address();
        let text = format!("seeds = [\"{own}\"]\nfounders = [\"{own}\"]\n");
        host.write("/etc/muster/conf.d/40-founder.toml", text)?;
    }
    other.write("/etc/muster/conf.d/50-cluster.toml", "cluster = \"other\"\n")?;
    one.start()?;
    ctx.says(one, "serving", 90)?;
    holder(ctx, &lab, "the first cluster has the address", 30, None)?;
    other.start()?;
    ctx.says(other, "api-answers", 60)?;
    let own = ADDRESS.replace(".100", ".101");
    other.write(SETTINGS.0, format!("[api]\nfloating-address = \"{own}\"\n"))?;
    other.shell("systemctl restart muster")?;
    ctx.says(other, "serving", 90)?;
    ctx.until("each cluster has its own", 30, || {
        let held = other.shell("ip -o addr show dev host0")?.contains(&format!("{own}/"));
        Ok((held && holders(&lab.net(), &lab.hosts) == [one.index]).then_some(()))
    })
}

/// The systemd-networkd configuration of a host's interface. It has no floating address and no broadcast
/// address.
fn network(host: &Host) -> String {
    format!(
        "[Match]\nName=host0\n\n[Network]\nGateway={GATEWAY}\n\n[Address]\nAddress={}/24\nBroadcast=no\n",
        host.address()
    )
}

/// systemd-networkd, which does not know the address, restarts on the holder, and the interface goes down and
/// up. Then the machine is paused until another server has the address. As in a paused virtual machine, its
/// kernel stops too and still has the address when it resumes.
pub(super) fn returns(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).file(SETTINGS.0, SETTINGS.1).up()?;
    let net = lab.net();
    let first = holder(ctx, &lab, "a server has the address", 30, None)?;
    first.write("/etc/systemd/network/10-host0.network", network(&first))?;
    for (name, line) in [
        ("networkd_started", "systemctl start systemd-networkd"),
        ("networkd_restarted", "systemctl restart systemd-networkd"),
        ("card_off_and_on", "ip link set host0 down; ip link set host0 up"),
    ] {
        first.shell(line)?;
        let began = Instant::now();
        // The address may take a moment to disappear.
        std::thread::sleep(Duration::from_millis(300));
        let now = holder(ctx, &lab, name, 20, None)?;
        answers(ctx, &lab)?;
        ctx.fact_seconds(&format!("{name}_seconds"), began);
        ensure!(name == "card_off_and_on" || now.index == first.index, "{name}: {} has it now", now.name);
    }
    ctx.formed(&lab, &lab.hosts, 3, 60)?;

    let paused = holder(ctx, &lab, "a server has the address", 30, None)?;
    let others = without(&lab, &paused);
    let card = |time: &str| {
        let address = format!("{ADDRESS}/32");
        let change = ["-n", &net.host(paused.index), "addr", "change", &address, "dev", "host0"];
        Run::new("ip").args(change).args(["valid_lft", time, "preferred_lft", "0"]).ok().map(drop)
    };
    paused.freeze()?;
    card("forever")?;
    lab.set_faults(&faults::partition(&[
        vec![paused.index],
        others.iter().map(|host| host.index).collect(),
    ]))?;
    ctx.until("another server has it", 40, || Ok((holders(&net, &others).len() == 1).then_some(())))?;
    card("7")?;
    lab.set_faults(&[])?;
    paused.thaw()?;
    let began = Instant::now();
    holder(ctx, &lab, "one of the two gives it up", 7, None)?;
    ctx.fact_seconds("woken_seconds", began);
    ensure!(began.elapsed() < Duration::from_secs(4), "two had the address until the kernel took it away");
    answers(ctx, &lab)?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ensure!(holders(&net, &lab.hosts).len() == 1, "the address is not on one server");
    Ok(())
}

/// Waits until the address accepts connections.
fn answers(ctx: &Context, lab: &Lab) -> Result<()> {
    let at = SocketAddr::new(ADDRESS.parse()?, 6443);
    ctx.until("the address takes connections", 10, || {
        let asked =
            on_switch(&lab.net(), || Ok(TcpStream::connect_timeout(&at, Duration::from_millis(500))?));
        Ok(asked.is_ok().then_some(()))
    })
}

/// With an external database, the address needs neither the database nor a majority of the servers.
pub(super) fn database(ctx: &mut Context) -> Result<()> {
    let (lab, mut database) = crate::scenarios::datastore::database::prepared(ctx, Kind::Postgres, 3, 3)?;
    all(&lab.hosts, |host| host.write(SETTINGS.0, SETTINGS.1))?;
    lab.start(&lab.hosts)?;
    crate::scenarios::datastore::database::whole(ctx, &lab, &lab.hosts, 3, 120)?;
    let first = holder(ctx, &lab, "a server has the address", 30, None)?;
    answers(ctx, &lab)?;
    spreads(ctx, &lab, &first)?;
    let began = Instant::now();
    first.power_cut()?;
    let second = holder(ctx, &lab, "another server has it", 40, Some(&first))?;
    ctx.fact_seconds("power_cut_seconds", began);
    answers(ctx, &lab)?;
    // One of three is enough here.
    let began = Instant::now();
    second.power_cut()?;
    holder(ctx, &lab, "the last server has it", 40, Some(&second))?;
    ctx.fact_seconds("second_power_cut_seconds", began);
    answers(ctx, &lab)?;
    lab.start(&[first, second])?;
    crate::scenarios::datastore::database::whole(ctx, &lab, &lab.hosts, 3, 120)?;

    database.away()?;
    ctx.throughout(15, || holder(ctx, &lab, "a server has it without the database", 2, None).map(drop))?;
    database.back()?;
    crate::scenarios::datastore::database::whole(ctx, &lab, &lab.hosts, 3, 120)?;
    answers(ctx, &lab)
}
