//! Groups in which not all machines gossip: workers poll members now and then.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use muster_core::founding::Parameters;
use muster_core::identity::keys::ClusterKeys;
use muster_core::types::Secret;

use crate::host::Host;
use crate::lab::{Lab, all};
use crate::member::Member;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::quick;
use crate::{conf, net};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("large-workers", "thirteen hosts from one file: ten gossip, the rest asks them, two with a worker token alone; a spare is lost and replaced", |ctx| workers(ctx, 13)).stand_in_only(TOO_MANY_HOSTS),
    Scenario::new("large-lost", "every server and spare loses its power: the workers say so, and one becomes a server when two servers are back", lost).long().stand_in_only(TOO_MANY_HOSTS),
    Scenario::new("large-forged", "whoever holds a worker token answers in a member's name, and is not believed", forged),
    Scenario::new("servers-restart-together", "Muster restarts at once on three servers that may not found: they gossip, and do not poll each other", restart_together),
    Scenario::new("large-forty", "forty hosts boot at once from one file; ten of them gossip, and a worker replaces a spare that is lost", |ctx| workers(ctx, 40)).long().stand_in_only(TOO_MANY_HOSTS),
];

pub(crate) const TOO_MANY_HOSTS: &str = "more than ten real k3s do not fit on a small machine";
/// The servers, and the spares that gossip with them.
const MEMBERS: usize = 3 + 7;
/// The drop-in that has dead servers replaced soon.
const QUICK: &str = "/etc/muster/conf.d/40-quick.toml";

/// Boots a group from one file. The last machines are workers that have only a worker token.
fn group(ctx: &mut Context, hosts: u8, workers: usize) -> Result<Lab> {
    let lab = ctx
        .cluster()
        .servers(3)
        .agents(hosts - 3)
        .default_waits()
        .configure(|conf| {
            conf.founders = None;
            conf.seeds = Vec::new();
            conf.listed = (1..=3).map(net::address).collect();
        })
        .off()?;
    for host in lab.hosts.iter().rev().take(workers) {
        let token = String::from_utf8(host.read(conf::TOKEN_FILE).context("the token of the lab")?)?;
        let keys = ClusterKeys::derive("lab", &Secret::new(token.trim().to_owned()));
        host.write_mode(conf::TOKEN_FILE, format!("{}\n", keys.worker_token.expose()), 0o600)?;
        host.write(conf::DROP_IN, "role = \"agent\"\n")?;
    }
    all(&lab.hosts, |host| host.write(QUICK, quick(&ctx.conf())))?;
    let began = Instant::now();
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ctx.fact_seconds("formed_seconds", began);
    Ok(lab)
}

/// The machines that a server considers live and that do not gossip.
fn quiet(host: &Host) -> Vec<String> {
    let status = host.status().unwrap_or_default();
    status.peers.into_iter().filter(|peer| peer.live && peer.quiet).map(|peer| peer.name).collect()
}

pub(super) fn workers(ctx: &mut Context, hosts: u8) -> Result<()> {
    let lab = group(ctx, hosts, 2)?;
    let server = lab.hosts.first().context("a host")?.clone();
    // Servers and spares gossip, and the rest poll. Each server knows all of them.
    let asks = ctx.until("no more than ten machines gossip", 60, || {
        let asks = quiet(&server);
        Ok((asks.len() >= usize::from(hosts) - MEMBERS).then_some(asks))
    })?;
    ctx.fact("ask", asks.clone());
    for host in lab.hosts.iter().rev().take(2) {
        ensure!(asks.contains(&host.name), "{} has no key to gossip, and is not listed: {asks:?}", host.name);
    }
    // A spare is lost, and a polling machine takes its place among the members.
    let spare = lab.hosts[3..].iter().find(|host| !asks.contains(&host.name)).context("a spare")?.clone();
    spare.power_cut()?;
    let began = Instant::now();
    ctx.until("another machine gossips in the place of a lost spare", 150, || {
        let now = quiet(&server);
        Ok((now.len() < asks.len()).then_some(()))
    })?;
    ctx.fact_seconds("replaced_seconds", began);
    Ok(())
}

fn restart_together(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).default_waits().up()?;
    all(&lab.hosts, |host| host.write("/etc/muster/conf.d/80-never.toml", "founding = \"never\"\n"))?;
    let hears_gossip = |host: &Host| {
        let peers = host.status().unwrap_or_default().peers;
        peers.iter().filter(|peer| peer.live && !peer.quiet).count() == 2
    };

    // Whether they poll each other depends on the order of their first ticks.
    for _ in 0..8 {
        all(&lab.hosts, |host| {
            host.shell("systemctl stop muster && rm -f /run/muster/status.json").map(drop)
        })?;
        all(&lab.hosts, |host| host.shell("systemctl start muster").map(drop))?;
        ctx.until("each server gossips with the others", 20, || {
            Ok(lab.hosts.iter().all(hears_gossip).then_some(()))
        })?;
    }
    Ok(())
}

/// Every server and spare loses power, and the polling machines report that. When two servers are back,
/// polling machines become spares, and one of them becomes the third server.
pub(super) fn lost(ctx: &mut Context) -> Result<()> {
    let lab = group(ctx, 13, 1)?;
    let server = lab.hosts.first().context("a host")?.clone();
    let asks = ctx.until("no more than ten machines gossip", 60, || {
        let asks = quiet(&server);
        Ok((asks.len() >= lab.hosts.len() - MEMBERS).then_some(asks))
    })?;
    let (rest, members): (Vec<Host>, Vec<Host>) =
        lab.hosts.iter().cloned().partition(|host| asks.contains(&host.name));
    all(&members, Host::power_cut)?;
    let began = Instant::now();
    let mut line = String::new();
    for host in &rest {
        line = ctx.says(host, "no-server-live", 120)?.detail;
    }
    ctx.fact("line", line);
    ctx.fact_seconds("named_seconds", began);

    let back = &members[..2];
    lab.start(back)?;
    let alive: Vec<Host> = back.iter().chain(&rest).cloned().collect();
    let began = Instant::now();
    let promoted = ctx.until("a machine that asked is a server", 300, || {
        Ok(rest.iter().find(|host| host.status().is_some_and(|status| status.node.role == "server")))
    })?;
    ctx.fact_seconds("promoted_seconds", began);
    ctx.fact("promoted", promoted.name.clone());
    ctx.formed(&lab, &alive, 3, 120).map(drop)
}

/// A machine with a worker token answers others in a member's name, and is rejected. With the cluster token
/// it is accepted.
pub(super) fn forged(ctx: &mut Context) -> Result<()> {
    let lab =
        ctx.cluster().default_waits().configure(|conf| conf.seeds = vec![net::GATEWAY.to_owned()]).off()?;
    let host = &lab.hosts[0];
    let token = String::from_utf8(host.read(conf::TOKEN_FILE).context("the token of the lab")?)?;
    let keys = ClusterKeys::derive("lab", &Secret::new(token.trim().to_owned()));
    host.write_mode(conf::TOKEN_FILE, format!("{}\n", keys.worker_token.expose()), 0o600)?;
    host.write(conf::DROP_IN, "role = \"agent\"\n")?;
    let knows = || host.status().is_some_and(|status| status.peers.iter().any(|peer| peer.live));
    let answering = |knows_token| {
        let member = Member::answering(&lab.net(), "lab", token.trim(), knows_token)?;
        member.say(member.claim(1, Parameters::default().hash(), None))?;
        Ok::<_, anyhow::Error>(member)
    };
    let forger = answering(false)?;
    lab.start(&lab.hosts)?;
    ctx.until("the machine looks for others", 60, || {
        Ok(host.status().is_some_and(|status| status.phase == "seeking").then_some(()))
    })?;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(15) {
        ensure!(!knows(), "the machine believes whoever holds a worker token");
        std::thread::sleep(Duration::from_millis(200));
    }
    drop(forger);
    let _member = answering(true)?;
    ctx.until("it believes a member", 60, || Ok(knows().then_some(())))
}
