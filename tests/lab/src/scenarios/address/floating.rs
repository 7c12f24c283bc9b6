//! The floating address: on one server at a time, whatever happens to its holder.

use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::host::Host;
use crate::lab::{Lab, all};
use crate::net::{GATEWAY, Net};
use crate::probe;
use crate::process::Started;
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::wire::{self, on_switch};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "address-moves",
        "the API's floating address: its holder's agent stops, hangs and loses its power; never on two that work, and it needs no quorum",
        floats,
    ),
    Scenario::new(
        "address-changes",
        "a running cluster gets a floating address, and loses it again; a worker that cannot reach it joins all the same",
        changes,
    ),
];

pub(crate) const ADDRESS: &str = "10.77.0.100";
pub(crate) const SETTINGS: (&str, &str) =
    ("/etc/muster/conf.d/60-address.toml", "[api]\nfloating-address = \"10.77.0.100\"\n");
/// The number of a machine without Muster.
const STRANGER: u8 = 99;
/// The polling interval.
const LOOKS: Duration = Duration::from_millis(50);

/// The findings of an observer that polls almost continuously.
pub(crate) struct Seen {
    /// Most servers that had the address at one moment.
    pub(crate) most: usize,
    /// A server whose Muster hangs. It does not count: the next one takes the address before it expires there.
    hung: Option<u8>,
    /// The longest time without an answer since this value was last read.
    gap: Duration,
    answered: Instant,
}

impl Seen {
    pub(crate) fn new() -> Mutex<Self> {
        Mutex::new(Self { most: 0, hung: None, gap: Duration::ZERO, answered: Instant::now() })
    }
}

/// Checks all hosts' interfaces and connects to the address, as long as the scenario runs.
pub(crate) fn watch(net: &Net, hosts: &[Host], seen: &Mutex<Seen>, stop: &AtomicBool) -> Result<()> {
    let at = SocketAddr::new(ADDRESS.parse()?, 6443);
    on_switch(net, || {
        while !stop.load(Ordering::Relaxed) {
            let now = holders(net, hosts);
            let answers = TcpStream::connect_timeout(&at, Duration::from_millis(300)).is_ok();
            let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
            seen.most = seen.most.max(now.iter().filter(|index| Some(**index) != seen.hung).count());
            seen.gap = seen.gap.max(seen.answered.elapsed());
            if answers {
                seen.answered = Instant::now();
            }
            drop(seen);
            std::thread::sleep(LOOKS);
        }
        Ok(())
    })
}

/// The hosts whose interface has the address.
pub(crate) fn holders(net: &Net, hosts: &[Host]) -> Vec<u8> {
    holders_of(ADDRESS, net, hosts)
}

pub(crate) fn holders_of(address: &str, net: &Net, hosts: &[Host]) -> Vec<u8> {
    let has = |host: &&Host| {
        wire::addresses(net, host.index).is_ok_and(|own| own.iter().any(|own| address.parse() == Ok(*own)))
    };
    // The hosts are read in turn, so a move between two reads shows both. Only a second read proves an overlap.
    let found: Vec<&Host> = hosts.iter().filter(has).collect();
    found.into_iter().filter(has).map(|host| host.index).collect()
}

pub(crate) fn holder(ctx: &Context, lab: &Lab, what: &str, seconds: u64, not: Option<&Host>) -> Result<Host> {
    ctx.until(what, seconds, || {
        let [one] = holders(&lab.net(), &lab.hosts)[..] else { return Ok(None) };
        Ok(lab.hosts.iter().find(|host| host.index == one && not.is_none_or(|not| not.index != one)).cloned())
    })
}

/// Runs a command on all hosts at the same time.
pub(crate) fn run_on_all(hosts: &[Host], command: &str) -> Result<()> {
    all(hosts, |host| host.shell(command).map(drop))
}

/// Does something to the holder, and waits until another server has the address and answers there.
fn moves(
    ctx: &mut Context,
    lab: &Lab,
    seen: &Mutex<Seen>,
    (name, seconds): (&str, u64),
    end: impl FnOnce(&Host) -> Result<()>,
) -> Result<Host> {
    let old = holder(ctx, lab, "one server has the address", 30, None)?;
    let reset = |seen: &Mutex<Seen>| {
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        (seen.gap, seen.answered) = (Duration::ZERO, Instant::now());
    };
    reset(seen);
    ctx.fact(&format!("{name}_led_etcd"), probe::leads(&old));
    let began = Instant::now();
    end(&old)?;
    let new = holder(ctx, lab, name, seconds, Some(&old))?;
    // The kernel accepts connections for a Muster that hangs, so the gap does not show this time.
    ctx.fact_seconds(&format!("{name}_moved_seconds"), began);
    ctx.until("it answers there", 10, || {
        let seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        Ok((seen.answered > began && seen.answered.elapsed() < Duration::from_secs(1)).then_some(()))
    })?;
    std::thread::sleep(2 * LOOKS);
    let gap = seen.lock().unwrap_or_else(PoisonError::into_inner).gap;
    ctx.fact(&format!("{name}_gap_seconds"), (gap.as_secs_f64() * 10.0).round() / 10.0);
    Ok(new)
}

/// The holder's agent is stopped, hangs and loses power, and the quorum is lost. Then another machine has the
/// address.
pub(super) fn floats(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).file(SETTINGS.0, SETTINGS.1).up()?;
    let first = holder(ctx, &lab, "a server has the address", 30, None)?;
    let ca = "/var/lib/rancher/k3s/server/tls/server-ca.crt";
    first.shell(&format!("curl -sf -m 5 --cacert {ca} https://{ADDRESS}:6443/ping"))?;
    spreads(ctx, &lab, &first)?;
    ensure!(
        first.shell("muster status")?.contains(&format!("held by {}", first.name)),
        "the status names another one"
    );
    let (seen, stop) = (Seen::new(), AtomicBool::new(false));
    let net = lab.net();
    std::thread::scope(|scope| {
        let watches = scope.spawn(|| watch(&net, &lab.hosts, &seen, &stop));
        let done = ends(ctx, &lab, &seen);
        stop.store(true, Ordering::Relaxed);
        done.and(watches.join().unwrap_or_else(|_| Err(anyhow::anyhow!("the onlooker failed"))))
    })?;
    let most = seen.lock().unwrap_or_else(PoisonError::into_inner).most;
    ensure!(most == 1, "{most} servers had the address at one moment");

    // The last holder keeps it without Muster, and gives way to a stranger that keeps answering.
    run_on_all(&lab.hosts, "systemctl stop muster")?;
    holder(ctx, &lab, "one server keeps it", 5, None)?;
    net.add_host(STRANGER)?;
    let foreign = |act: &str| {
        Run::new("ip").args(["-n", &net.host(STRANGER), "address", act, ADDRESS, "dev", "host0"]).ok()
    };
    foreign("add")?;
    run_on_all(&lab.hosts, "systemctl start muster")?;
    ctx.until("it is said that another machine has it", 60, || {
        let says = |host: &Host| {
            host.shell("muster why; true").is_ok_and(|text| text.contains("floating-address-taken"))
        };
        Ok(lab.hosts.iter().any(says).then_some(()))
    })?;
    ctx.until("no server has it", 10, || Ok(holders(&net, &lab.hosts).is_empty().then_some(())))?;
    ctx.throughout(3, || {
        ensure!(holders(&net, &lab.hosts).is_empty(), "a server took it all the same");
        Ok(())
    })?;
    let said = first.shell("muster doctor; true")?;
    ensure!(said.contains(&format!("floating-address: another machine answers at {ADDRESS}")), "{said}");
    foreign("del")?;
    holder(ctx, &lab, "a server has it again", 30, None)?;
    Ok(())
}

/// The address is added to a running cluster, removed from its interface by hand, and then removed from the
/// configuration. Meanwhile a worker joins that cannot reach it.
pub(crate) fn changes(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).default_waits().up()?;
    let servers = lab.hosts.clone();
    let again = |units: &str| {
        servers.iter().try_for_each(|host| host.shell(&format!("systemctl restart {units}")).map(drop))
    };
    servers.iter().try_for_each(|host| host.write(SETTINGS.0, SETTINGS.1))?;
    again("muster")?;
    let first = holder(ctx, &lab, "a server has the address", 40, None)?;
    first.shell(&format!("ip addr del {ADDRESS}/32 dev host0"))?;
    let began = Instant::now();
    holder(ctx, &lab, "it is back on the card", 10, None)?;
    ctx.fact_seconds("back_on_its_card_seconds", began);

    let worker = ctx.add_host(&mut lab, 4, "node4")?;
    worker.write(SETTINGS.0, SETTINGS.1)?;
    // The worker cannot reach the address from the start.
    Run::new("ip").args(["-n", &lab.net().host(4), "route", "add", "blackhole", ADDRESS]).ok()?;
    worker.start()?;
    let rows = ctx.formed(&lab, &lab.hosts, 3, 60)?;
    let role = rows.iter().find(|row| row.index == 4).map(|row| row.role.as_str());
    ensure!(role == Some("agent"), "the worker became {role:?}");

    // Follow the manual for the certificate: one server after the other.
    for host in &servers {
        host.shell("systemctl restart k3s")?;
        ctx.formed(&lab, &lab.hosts, 3, 60)?;
    }
    let ca = "/var/lib/rancher/k3s/server/tls/server-ca.crt";
    ctx.until("the API's certificate names it", 30, || {
        let asked = servers[0].shell(&format!("curl -sf -m 5 --cacert {ca} https://{ADDRESS}:6443/ping"));
        Ok(asked.is_ok_and(|text| text == "pong").then_some(()))
    })?;

    servers.iter().try_for_each(|host| host.shell(&format!("rm {}", SETTINGS.0)).map(drop))?;
    again("muster")?;
    ctx.until("no server has it any more", 20, || {
        Ok(holders(&lab.net(), &lab.hosts).is_empty().then_some(()))
    })
}

/// Starts HAProxy at the gateway's address, with the configuration that a host prints for it.
pub(crate) fn haproxy(lab: &Lab) -> Result<Started> {
    let text = lab.hosts[0].shell("muster address config haproxy")?;
    let file = tempfile::Builder::new().suffix(".cfg").tempfile()?;
    std::fs::write(&file, &text)?;
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &lab.net().switch(), "haproxy", "-db", "-f"]).arg(file.path());
    let started = Started(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    let at = SocketAddr::new(GATEWAY.parse()?, 6443);
    let until = Instant::now() + Duration::from_secs(10);
    while on_switch(&lab.net(), || Ok(TcpStream::connect(at)?)).is_err() {
        ensure!(Instant::now() < until, "HAProxy does not answer with this configuration:\n{text}");
        std::thread::sleep(LOOKS);
    }
    Ok(started)
}

/// Checks that connections to the address are spread over all servers.
pub(super) fn spreads(ctx: &mut Context, lab: &Lab, holder: &Host) -> Result<()> {
    const EACH: usize = 8;
    let carried = |host: &Host| -> Result<usize> {
        let line = format!("ss -Htn state established src {}:6443 dst {}", host.address(), holder.address());
        Ok(host.shell(&line)?.lines().count())
    };
    let count = || lab.hosts.iter().map(carried).collect::<Result<Vec<usize>>>();
    ctx.until("connections are spread over all servers", 20, || {
        let before = count()?;
        let clients = on_switch(&lab.net(), || {
            let at = SocketAddr::new(ADDRESS.parse()?, 6443);
            let connect = |_| Ok(TcpStream::connect_timeout(&at, Duration::from_secs(1))?);
            (0..lab.hosts.len() * EACH).map(connect).collect::<Result<Vec<TcpStream>>>()
        })?;
        std::thread::sleep(2 * LOOKS);
        let now = count()?;
        drop(clients);
        // k3s has connections of its own between servers, which come and go.
        Ok(now.iter().zip(&before).all(|(now, before)| now + 2 >= before + EACH).then_some(()))
    })
}

fn ends(ctx: &mut Context, lab: &Lab, seen: &Mutex<Seen>) -> Result<()> {
    let mut stopped = None;
    moves(ctx, lab, seen, ("stopped", 15), |host| {
        stopped = Some(host.clone());
        host.shell("systemctl stop muster").map(drop)
    })?;
    if let Some(host) = stopped {
        host.shell("systemctl start muster")?;
    }
    let mut hangs = None;
    let new = moves(ctx, lab, seen, ("hangs", 10), |host| {
        hangs = Some(host.clone());
        seen.lock().unwrap_or_else(PoisonError::into_inner).hung = Some(host.index);
        host.shell("kill -STOP $(systemctl show -P MainPID muster)").map(drop)
    })?;
    seen.lock().unwrap_or_else(PoisonError::into_inner).hung = None;
    if let Some(host) = hangs {
        host.shell("kill -CONT $(systemctl show -P MainPID muster)")?;
    }
    // It must not report that it still has the address.
    std::thread::sleep(Duration::from_secs(3));
    ensure!(holders(&lab.net(), &lab.hosts) == [new.index], "the address left {} without need", new.name);
    let mut dead = None;
    let last = moves(ctx, lab, seen, ("power_cut", 10), |host| {
        dead = Some(host.clone());
        host.power_cut()
    })?;
    // The last of three servers takes it without a quorum.
    moves(ctx, lab, seen, ("second_power_cut", 10), Host::power_cut)?;
    for host in dead.iter().chain([&last]) {
        host.start()?;
    }
    ctx.formed(lab, &lab.hosts, 3, 120)?;
    Ok(())
}
