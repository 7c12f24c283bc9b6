//! Servers whose machine runs, and that do not serve.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use super::heal::{FILLED, role, voters};
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::scenarios::repair::damage::write;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "heal-snapshot",
        "one of three servers is rolled back to a snapshot, twice: it serves again with every write, and no other restarts",
        roll_back,
    )
    .long(),
    Scenario::new(
        "heal-half-alive",
        "a server answers, its etcd reaches nobody, and its Muster is stopped: a spare replaces it",
        replace,
    )
    .long(),
    Scenario::new(
        "heal-stall",
        "no spare: a server's etcd is cut off for minutes, and then another server dies. The two that run have a quorum",
        stall,
    )
    .long(),
];

/// A way for a server to half live, as commands for its shell. A reboot ends each.
#[derive(Clone, Copy)]
pub(crate) struct Ailment {
    pub begin: &'static str,
    pub end: &'static str,
}

const ETCD_CUT_OFF: Ailment = Ailment {
    begin: "ip rule add dport 2380 blackhole && ip rule add sport 2380 blackhole",
    end: "ip rule del dport 2380 blackhole; ip rule del sport 2380 blackhole; true",
};

pub(crate) const AILMENTS: [Ailment; 3] = [
    ETCD_CUT_OFF,
    Ailment {
        begin: "systemctl stop muster && systemctl kill --kill-whom=main --signal=STOP k3s",
        end: "systemctl kill --kill-whom=main --signal=CONT k3s; systemctl start muster",
    },
    Ailment {
        begin: "systemd-run --unit crashes sh -c 'while sleep 2; do systemctl kill --kill-whom=main --signal=KILL k3s; done'",
        end: "systemctl stop crashes; true",
    },
];

/// Only a leader that stays remembers how far a member had come.
fn list_followers(lab: &Lab) -> Result<[Host; 2]> {
    let follows = |host: &&Host| {
        let metrics = host.shell("curl -s 127.0.0.1:2381/metrics").unwrap_or_default();
        metrics.contains("\netcd_server_is_leader 0")
    };
    let followers: Vec<Host> = lab.hosts.iter().filter(follows).cloned().collect();
    followers.try_into().ok().context("etcd does not have two followers")
}

fn list_starts(hosts: &[Host]) -> Result<Vec<String>> {
    hosts.iter().map(|host| host.shell("systemctl show -P InvocationID k3s")).collect()
}

fn roll_back(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).default_waits().up()?;
    let cluster = lab.clone();
    let snapshot = lab.add_host(4, "snapshot")?;

    // After one restart, the machine boots into the very generation that the others know.
    for (victim, restarts) in list_followers(&cluster)?.into_iter().zip([2, 1]) {
        let others = without(&cluster, &victim);
        let starts = list_starts(&others)?;
        victim.freeze()?;
        snapshot.clone_disk(&victim)?;
        victim.thaw()?;
        for _ in 0..restarts {
            victim.shell("systemctl restart muster")?;
            ctx.throughout(4, || Ok(()))?;
        }
        let name = format!("after-snapshot-{restarts}");
        write(ctx, &victim, &name)?;

        victim.power_cut()?;
        victim.clone_disk(&snapshot)?;
        victim.start()?;
        let booted = Instant::now();
        ctx.until("the rolled-back server has the later write", 240, || {
            Ok(victim.shell(&format!("timeout 5 kubectl get pod {name} -o json")).ok())
        })?;
        ctx.formed(&cluster, &cluster.hosts, 3, 90)?;
        ctx.fact_seconds(&format!("{}_seconds", victim.name), booted);
        ensure!(victim.shell("muster log -v")?.contains("disk-rolled-back"), "the log lacks the rollback");
        ensure!(list_starts(&others)? == starts, "a server that the quorum needed was restarted");
    }
    lab.remove_host(&snapshot)
}

fn replace(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let [victim, _] = list_followers(&lab)?;
    let others = without(&lab, &victim);
    write(ctx, &victim, "first")?;

    victim.shell(&format!("systemctl stop muster && {}", ETCD_CUT_OFF.begin))?;
    let began = Instant::now();
    let is_replaced = |names: &[String]| names.len() == 3 && !names.contains(&victim.name);
    voters(ctx, &others, &is_replaced, "a spare has its place", 330 + FILLED)?;
    ctx.fact_seconds("replaced_seconds", began);

    victim.shell(&format!("{}; systemctl start muster", ETCD_CUT_OFF.end))?;
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    ensure!(role(&victim) == "agent", "{} has not become an agent", victim.name);
    for server in &others {
        server.shell("kubectl get pod first -o json")?;
    }
    Ok(())
}

fn stall(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let [stalled, dead] = list_followers(&lab)?;
    write(ctx, &dead, "first")?;

    stalled.shell(ETCD_CUT_OFF.begin)?;
    ctx.says(&stalled, "server-useless", 330)?;
    // A healer removes a member that has given up its data within seconds.
    ctx.throughout(20, || Ok(()))?;

    dead.power_cut()?;
    stalled.shell(ETCD_CUT_OFF.end)?;
    let began = Instant::now();
    ctx.until("the server that stalled serves with the third one", 120, || {
        Ok(stalled.shell("timeout 5 kubectl get pod first -o json").ok())
    })?;
    write(ctx, &stalled, "second")?;
    ctx.fact_seconds("quorum_seconds", began);
    ensure!(!stalled.path("/var/lib/rancher/k3s-discarded-1").exists(), "it has moved intact data aside");

    dead.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 120).map(drop)
}
