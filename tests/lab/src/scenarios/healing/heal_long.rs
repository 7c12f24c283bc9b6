//! Healing that takes minutes: whole rounds of replacements, healers that are killed, links that come and go.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::Rng;

use super::heal::{FILLED, NOTICED, add, role, voters};
use super::heal_shape::kubectl;
use crate::faults::{Fault, Kind};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::wait;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("heal-rolling", "every server is terminated in turn and a fresh machine comes in its place, three full rounds", rolling).long(),
    Scenario::new("heal-healer-killed", "a server dies, and the agents of the others are killed every few seconds until it is replaced", healer_killed).long(),
    Scenario::new("heal-five-lose-two", "five servers lose two with one spare: both are removed, the spare votes, and the fifth place is said to be free", five_lose_two).long(),
    Scenario::new("heal-odd-nodes", "a dead server's Node has lost k3s's labels, another's has lost its member's name: etcd itself removes both members", odd_nodes).long(),
    Scenario::new("heal-deletion-hangs", "the deletion of a live server's Node never ends, and another server dies: it is replaced once it is declared destroyed", deletion_hangs).long(),
    Scenario::new("heal-leave-while-joining", "a machine is told to leave at several moments of its join as a server: no member of it stays in etcd", leave_while_joining).long(),
    Scenario::new("heal-flapping", "the link of a server comes and goes: it is never removed", flapping).long(),
    Scenario::new("heal-asymmetric", "a server hears everybody and nobody hears it: replaced; healed, it joins as an agent", asymmetric).long(),
    Scenario::new("heal-imaged-anew", "a server is imaged anew, same name, same address: its old member is removed, and it joins", imaged_anew).long(),
    Scenario::new("heal-spare-fails", "the fittest spare cannot become a server: its order is taken back and another spare becomes one", spare_fails).long(),
];

/// The time after which etcd's leader removes a learner without progress, plus some time to notice.
const LEARNER: u64 = 360;
/// Rounds of replacing every server.
const ROUNDS: usize = 3;

pub(super) fn rolling(ctx: &mut Context) -> Result<()> {
    // Configured like an autoscaling group: no address is stable enough to name, so the network is swept.
    let mut lab = ctx.cluster().servers(3).configure(|conf| conf.seeds.clear()).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let mut living = lab.hosts.clone();
    let (mut next, mut took) = (4_u8, Vec::new());
    for _ in 0..ROUNDS {
        for old in living.clone() {
            let began = Instant::now();
            old.power_cut()?;
            let fresh = add(ctx, &mut lab, next)?;
            next += 1;
            fresh.start()?;
            living.retain(|host| host.index != old.index);
            living.push(fresh.clone());
            let full = |names: &[String]| {
                names.len() == 3 && names.contains(&fresh.name) && !names.contains(&old.name)
            };
            let what = format!("{} votes in the place of {}", fresh.name, old.name);
            voters(ctx, &living, &full, &what, NOTICED + FILLED)?;
            ctx.formed(&lab, &living, 3, 60)?;
            took.push((began.elapsed().as_secs_f64() * 10.0).round() / 10.0);
        }
    }
    ctx.fact("replacements_seconds", took);
    ensure!(ctx.certificate(&living)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

pub(super) fn healer_killed(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).up()?;
    let dead = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let rest = without(&lab, &dead);
    let began = Instant::now();
    dead.power_cut()?;
    let mut kills = 0;
    // Their service managers restart them after two seconds. The killing continues for a minute and a half.
    while began.elapsed() < Duration::from_secs(90) {
        let pause = Duration::from_millis(ctx.dice.random_range(1_500..6_000));
        std::thread::sleep(pause);
        ctx.unbroken()?;
        let servers: Vec<&Host> = rest.iter().filter(|host| role(host) == "server").collect();
        if !servers.is_empty() {
            let one = servers[ctx.dice.random_range(0..servers.len())];
            drop(one.shell("systemctl kill -s KILL muster.service"));
            kills += 1;
        }
    }
    ctx.fact("kills", kills);
    let full = |names: &[String]| names.len() == 3 && !names.contains(&dead.name);
    voters(ctx, &rest, &full, "a spare votes in its place", NOTICED + FILLED)?;
    ctx.formed(&lab, &rest, 3, 60)?;
    ctx.fact_seconds("healed_seconds", began);
    ctx.until("nobody is left cordoned", 60, || {
        let nodes = kubectl(&rest, "kubectl get nodes -o json");
        Ok(nodes.is_ok_and(|nodes| !nodes.contains("muster.internal/cordoned")).then_some(()))
    })?;
    Ok(())
}

pub(super) fn five_lose_two(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(5).agents(1).up()?;
    let mut servers = lab.hosts.iter().filter(|host| role(host) == "server");
    let dead = [servers.next().context("no server")?.clone(), servers.next().context("one server")?.clone()];
    let rest: Vec<Host> =
        lab.hosts.iter().filter(|host| dead.iter().all(|dead| dead.index != host.index)).cloned().collect();
    for host in &dead {
        host.power_cut()?;
    }
    let began = Instant::now();
    // etcd adds no member while one does not answer, so both must be removed before the spare can join.
    let spare = |names: &[String]| names.len() == 4 && rest.iter().all(|host| names.contains(&host.name));
    voters(ctx, &rest, &spare, "both are removed, and the spare votes", NOTICED + FILLED)?;
    ctx.fact_seconds("replaced_seconds", began);
    let said = ctx.until("somebody says `servers-missing`", 60, || {
        let why = rest.iter().filter_map(Host::status).flat_map(|status| status.why);
        Ok(why.into_iter().find(|why| why.rule == "servers-missing"))
    })?;
    ctx.fact("line", format!("{}: {}", said.rule, said.detail));
    for host in &dead {
        host.start()?;
    }
    ctx.formed(&lab, &lab.hosts, 5, 150)?;
    Ok(())
}

pub(super) fn flapping(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let one = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let others: Vec<u8> =
        lab.hosts.iter().map(|host| host.index).filter(|index| *index != one.index).collect();
    let cut: Vec<Fault> = others
        .iter()
        .flat_map(|other| [(one.index, *other), (*other, one.index)])
        .map(|(from, to)| Fault { from, to, kind: Kind::Cut })
        .collect();
    let rest = without(&lab, &one);
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(90) {
        lab.set_faults(&cut)?;
        std::thread::sleep(Duration::from_millis(ctx.dice.random_range(2_000..9_000)));
        lab.heal()?;
        std::thread::sleep(Duration::from_millis(ctx.dice.random_range(2_000..6_000)));
        ctx.unbroken()?;
    }
    let kept = |names: &[String]| names.len() == 3 && names.contains(&one.name);
    voters(ctx, &rest, &kept, "it is still a member", 60)?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ensure!(role(&one) == "server", "{} is `{}` now", one.name, role(&one));
    Ok(())
}

pub(super) fn asymmetric(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let one = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let rest = without(&lab, &one);
    let mute: Vec<Fault> =
        rest.iter().map(|host| Fault { from: one.index, to: host.index, kind: Kind::Cut }).collect();
    lab.set_faults(&mute)?;
    let began = Instant::now();
    let full = |names: &[String]| names.len() == 3 && !names.contains(&one.name);
    voters(ctx, &rest, &full, "a spare votes in its place", NOTICED + FILLED)?;
    ctx.fact_seconds("replaced_seconds", began);
    lab.heal()?;
    let began = Instant::now();
    ctx.formed(&lab, &lab.hosts, 3, 150)?;
    ctx.fact_seconds("returned_seconds", began);
    ensure!(role(&one) == "agent", "{} came back as {}", one.name, role(&one));
    Ok(())
}

fn leave_while_joining(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let one = lab.hosts[1].clone();
    let rest = without(&lab, &one);
    let has_left = |names: &[String]| names.len() == 2 && !names.contains(&one.name);
    let has_etcd_run = || one.shell("test -d /var/lib/rancher/k3s/server/db/etcd/member/wal").is_ok();
    one.shell("muster leave --yes")?;
    ctx.says(&one, "left-cluster", FILLED)?;

    for delay in [0, 500, 1_500].map(Duration::from_millis) {
        ensure!(!has_etcd_run(), "{} has left, and still has etcd's data", one.name);
        one.shell("muster leave --cancel")?;
        ctx.until_every(Duration::from_millis(50), "its etcd runs", FILLED, || {
            Ok(has_etcd_run().then_some(()))
        })?;
        std::thread::sleep(delay);

        one.shell("muster leave --yes")?;
        ctx.says(&one, "left-cluster", 2 * FILLED)?;

        voters(ctx, &rest, &has_left, "etcd has no member of the machine that left", 5)?;
    }

    one.shell("muster leave --cancel")?;
    ctx.formed(&lab, &lab.hosts, 3, 90).map(drop)
}

pub(super) fn imaged_anew(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let one = lab.hosts[1].clone();
    one.wipe()?;
    one.write(crate::conf::DROP_IN, super::heal::quick(&ctx.conf()))?;
    let began = Instant::now();
    one.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 150)?;
    ctx.fact_seconds("healed_seconds", began);
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

/// The spare that would be chosen has no room for a server: its k3s never comes up as one.
pub(super) fn spare_fails(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).up()?;
    let mut spares: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "agent").cloned().collect();
    spares.sort_by_key(|host| host.status().map(|status| status.node.id));
    let (bad, good) = (spares[0].clone(), spares[1].clone());
    // Another program holds its etcd port, so k3s restarts again and again.
    bad.shell("systemd-run --unit=squatter python3 -c 'import socket,time; s=socket.socket(); s.bind((\"0.0.0.0\",2380)); s.listen(); time.sleep(9999)' || systemd-run --unit=squatter perl -MIO::Socket::INET -e 'my $s = IO::Socket::INET->new(LocalPort => 2380, Listen => 5); sleep 9999'")?;
    let dead = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?.clone();
    let rest = without(&lab, &dead);
    dead.power_cut()?;
    let began = Instant::now();
    let full =
        |names: &[String]| names.len() == 3 && names.contains(&good.name) && !names.contains(&bad.name);
    voters(ctx, &rest, &full, "the other spare votes in its place", NOTICED + LEARNER + 2 * FILLED + 60)?;
    ctx.fact_seconds("replaced_seconds", began);
    bad.shell("systemctl stop squatter")?;
    wait::until("the failed spare is an agent again", ctx.limit(120), Duration::from_secs(1), || {
        let status = bad.status().unwrap_or_default();
        Ok((status.phase == "serving" && status.node.role == "agent").then_some(()))
    })?;
    Ok(())
}

/// The time beyond the grace after which an unfinished deletion counts as stuck.
const STUCK: u64 = 60;

pub(super) fn odd_nodes(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).up()?;
    let mut rest = lab.hosts.clone();
    for (what, verb, changes) in [
        // k3s does not recognise it as a server, and keeps its member when the Node is deleted.
        (
            "unlabelled",
            "label",
            "node-role.kubernetes.io/etcd- node-role.kubernetes.io/control-plane- node-role.kubernetes.io/master-",
        ),
        // k3s would need this to remove the member.
        ("nameless", "annotate", "etcd.k3s.cattle.io/node-name-"),
    ] {
        let dead = rest.iter().find(|host| role(host) == "server").context("no server")?.clone();
        rest.retain(|host| host.index != dead.index);
        let began = Instant::now();
        dead.power_cut()?;
        // The dead server may have led etcd. Writes fail until there is a new leader.
        let line = format!("k3s kubectl {verb} node {} {changes}", dead.name);
        ctx.until("its Node is changed", 60, || Ok(kubectl(&rest, &line).is_ok().then_some(())))?;
        let full = |names: &[String]| names.len() == 3 && !names.contains(&dead.name);
        let said = format!("{} ({what}) is removed, and a spare votes in its place", dead.name);
        voters(ctx, &rest, &full, &said, NOTICED + FILLED)?;
        ctx.fact_seconds(&format!("{what}_replaced_seconds"), began);
        ctx.formed(&lab, &rest, 3, 60)?;
        let told = format!("remove-member.*{0}|{0}.*remove-member", dead.name);
        let log = format!("muster log --output json | grep -qE '{told}'");
        let logged = rest.iter().any(|host| host.shell(&log).is_ok());
        ensure!(logged, "no decision log tells that etcd was told to remove {}", dead.name);
    }
    Ok(())
}

fn deletion_hangs(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let servers: Vec<&Host> = lab.hosts.iter().filter(|host| role(host) == "server").collect();
    let (held, dead) = (&servers[0].name, servers[1]);

    // With this annotation, k3s keeps the member. The finalizer keeps the Node.
    let patch = serde_json::json!({"metadata": {
        "annotations": {"etcd.k3s.cattle.io/removed-node-name": held},
        "finalizers": ["example.com/hold"],
    }});
    crate::scenarios::pods::volumes::patch(servers[0], &format!("nodes/{held}"), &patch)?;
    kubectl(&lab.hosts, &format!("k3s kubectl delete node {held} --wait=false"))?;
    dead.power_cut()?;

    let rest: Vec<Host> = lab.hosts.iter().filter(|host| host.index != dead.index).cloned().collect();
    let declare = format!("muster recover --destroyed {}", dead.name);
    ctx.until("the healer names the Node that hangs, and the way out", NOTICED + STUCK, || {
        let mut reasons = rest.iter().flat_map(|host| host.status().unwrap_or_default().why);
        Ok(reasons
            .find(|why| why.rule == "removing" && why.next.contains(held) && why.next.contains(&declare)))
    })?;
    servers[2].shell(&format!("{declare} --yes"))?;

    let is_healed = |names: &[String]| names.len() == 3 && !names.contains(&dead.name);
    voters(ctx, &rest, &is_healed, "the spare votes in place of the dead server", NOTICED + STUCK + FILLED)?;

    let advice = format!("kubectl get node {held}");
    ctx.until("the healer names the Node that hangs", NOTICED, || {
        let mut reasons = rest.iter().flat_map(|host| host.status().unwrap_or_default().why);
        Ok(reasons.any(|why| why.rule == "removing" && why.next.contains(&advice)).then_some(()))
    })
}
