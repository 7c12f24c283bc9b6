//! `muster recover` on clusters that have permanently lost their quorum.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::heal::{FILLED, NOTICED, add, role, voters};
use crate::faults;
use crate::host::Host;
use crate::lab::Lab;
use crate::probe;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("heal-split", "a server that was cut off is reset by hand: two clusters, both freeze when they meet; one is folded into the other", split),
    Scenario::new("heal-recover-old-pair", "both given-up servers return together, unheard, and serve the old cluster: two are named, and one is kept by the commands named", old_pair),
    Scenario::new("heal-renumbered", "all servers come back with new addresses: the command that muster why names leads on", renumbered).after("heal-recover-old-pair"),
    Scenario::new("heal-recover", "two of three servers are destroyed: one is made the survivor, three voters again; an old disk joins as a new node", recovered).long(),
];

/// Longer than the grace of these scenarios and what follows it.
const FROZEN: Duration = Duration::from_secs(25);

/// One server, and the other servers.
fn one_and_others(lab: &Lab) -> Result<(Host, Vec<Host>)> {
    let servers: Vec<Host> = lab.hosts.iter().filter(|host| role(host) == "server").cloned().collect();
    let (one, others) = servers.split_last().context("no server")?;
    ensure!(others.len() == 2, "{} servers besides {}", others.len(), one.name);
    Ok((one.clone(), others.to_vec()))
}

fn only(host: &Host) -> impl Fn(&[String]) -> bool + '_ {
    move |names| names == [host.name.clone()]
}

/// Makes this host the survivor, and waits until it is a cluster of one and reports that it serves.
fn recover(ctx: &mut Context, survivor: &Host, words: &str) -> Result<()> {
    ctx.says(survivor, "quorum-lost", 60)?;
    let began = Instant::now();
    survivor.shell(&format!("muster recover {words} --survivor {} --reason lab --yes", survivor.name))?;
    let members = |names: &[String]| names.contains(&survivor.name) && names.len() < 3;
    voters(ctx, std::slice::from_ref(survivor), &members, "etcd is reset", 90)?;
    ctx.until("the survivor serves", 90, || {
        Ok(survivor.status().is_some_and(|status| status.phase == "serving").then_some(()))
    })?;
    ctx.fact_seconds("recovered_seconds", began);
    Ok(())
}

/// Two of three servers are destroyed; one of their disks turns up later.
pub(super) fn recovered(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).agents(1).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let (survivor, destroyed) = one_and_others(&lab)?;
    // While the cluster serves there is nothing to recover.
    let all = format!("--destroyed {},{}", destroyed[0].name, destroyed[1].name);
    let ask = |words: &str| {
        let line = format!("muster recover {words} --survivor {} --yes; true", survivor.name);
        survivor.shell(&line)
    };
    let said = ask(&all)?;
    ensure!(said.contains("the quorum is not lost"), "{said}");
    survivor.shell("mkdir -p /var/lib/rancher/k3s/server/db/snapshots && echo kept > /var/lib/rancher/k3s/server/db/snapshots/one")?;
    for host in &destroyed {
        host.power_cut()?;
    }
    ctx.says(&survivor, "quorum-lost", 60)?;
    let said = ask("")?;
    ensure!(said.contains("--although-they-may-return"), "{said}");
    recover(ctx, &survivor, &all)?;
    ensure!(
        survivor.read("/var/lib/rancher/k3s-recovery-1/snapshots/one").is_some_and(|text| text == b"kept\n"),
        "the snapshot was not copied aside"
    );
    let began = Instant::now();
    let fresh = add(ctx, &mut lab, 5)?;
    fresh.start()?;
    let living: Vec<Host> = lab
        .hosts
        .iter()
        .filter(|host| !destroyed.iter().any(|one| one.index == host.index))
        .cloned()
        .collect();
    let full =
        |names: &[String]| names.len() == 3 && destroyed.iter().all(|host| !names.contains(&host.name));
    voters(ctx, &living, &full, "three voters again", 120)?;
    ctx.fact_seconds("three_voters_seconds", began);
    ctx.until("the Nodes of the destroyed servers are deleted", 90, || {
        let nodes = survivor.shell("kubectl get nodes")?;
        Ok(destroyed.iter().all(|host| !nodes.contains(&host.name)).then_some(()))
    })?;
    let began = Instant::now();
    let old = &destroyed[0];
    old.start()?;
    let all: Vec<Host> = living.iter().chain([old]).cloned().collect();
    ctx.formed(&lab, &all, 3, 150)?;
    ctx.fact_seconds("old_disk_rejoined_seconds", began);
    // Server or agent: whichever place was free when it came.
    ctx.fact("old_disk_role", role(old));
    ensure!(ctx.certificate(&all)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

/// Both old servers return together, and do not learn of the recovery for a while.
pub(super) fn old_pair(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let (survivor, old) = one_and_others(&lab)?;
    for host in &old {
        host.power_cut()?;
    }
    recover(ctx, &survivor, "--although-they-may-return")?;
    voters(ctx, std::slice::from_ref(&survivor), &only(&survivor), "it is the only member", 30)?;
    let groups = [vec![survivor.index], old.iter().map(|host| host.index).collect()];
    lab.set_faults(&faults::partition(&groups))?;
    for host in &old {
        host.start()?;
    }
    // The window that the documentation describes: a majority of the old servers that has not learned of the
    // recovery serves the old cluster.
    ctx.until("the old pair serves, unheard", 90, || {
        let serves = |host: &Host| host.status().is_some_and(|status| status.phase == "serving");
        Ok(old.iter().all(serves).then_some(()))
    })?;
    lab.heal()?;
    // Two clusters: neither discards its data automatically, both report the split, and the commands that
    // they name resolve it.
    ctx.says(&survivor, "recovery-disputed", 60)?;
    let fold = format!("muster fold --into {} --yes", survivor.name);
    for host in &old {
        let why = ctx.says(host, "recovery-against-quorum", 60)?;
        ensure!(why.next.contains(&fold), "{}", why.next);
        ensure!(!host.path("/var/lib/rancher/k3s-discarded-1").exists(), "{} gave its data up", host.name);
    }
    let began = Instant::now();
    for host in &old {
        host.shell(&fold)?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    ctx.fact_seconds("three_voters_seconds", began);
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

/// All servers come back with new addresses. The command that `muster why` names, run on the server that it
/// names, recovers the cluster.
pub(super) fn renumbered(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let new = |host: &Host| format!("10.77.0.{}", 200 + host.index);
    let seeds: Vec<String> = lab.hosts.iter().map(|host| format!("\"{}\"", new(host))).collect();
    for host in &lab.hosts {
        host.write("/etc/muster/conf.d/90-moved.toml", format!("seeds = [{}]\n", seeds.join(", ")))?;
        host.power_off()?;
        lab.net().readdress(host.index, &host.address(), &new(host))?;
    }
    for host in &lab.hosts {
        host.start()?;
    }
    let began = Instant::now();
    let read_survivor = |host: &Host| {
        let why = host.status()?.why.into_iter().find(|why| why.rule == "servers-renumbered")?;
        Some(why.next.split("muster recover --survivor ").nth(1)?.strip_suffix(" --yes")?.to_owned())
    };
    let named = ctx.until("a server names the newest data, and that server agrees", 150, || {
        let Some(named) = read_survivor(&lab.hosts[0]) else { return Ok(None) };
        Ok(read_survivor(lab.host(&named)?).filter(|own| *own == named))
    })?;
    ctx.fact_seconds("named_seconds", began);
    let survivor = lab.host(&named)?;
    let wrong = lab.hosts.iter().find(|host| host.name != named).context("no other host")?;
    let shown = survivor.shell("muster recover; true")?;
    ensure!(shown.contains("Nothing was done") && shown.contains("has a new address"), "{shown}");
    ctx.fact("line", shown.lines().find(|line| line.starts_with("What is lost")).unwrap_or_default());
    let shown = wrong.shell(&format!("muster recover --survivor {named} --yes; true"))?;
    ensure!(!shown.contains("is starting the recovery"), "{} took it: {shown}", wrong.name);
    let began = Instant::now();
    survivor.shell(&format!("muster recover --survivor {named} --yes"))?;
    voters(
        ctx,
        &lab.hosts,
        &|names: &[String]| names.len() == 3,
        "three voters at their new addresses",
        240,
    )?;
    ctx.fact_seconds("three_voters_seconds", began);
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

/// One server is cut off and replaced, and an operator resets its etcd by hand. This gives two clusters under
/// one certificate, which then meet again. While the others still list the server, etcd itself merges the two
/// (docs/healing.md).
pub(super) fn split(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let certificate = ctx.certificate(&lab.hosts)?;
    let (one, _) = one_and_others(&lab)?;
    let rest: Vec<Host> = lab.hosts.iter().filter(|host| host.index != one.index).cloned().collect();
    let groups = [vec![one.index], rest.iter().map(|host| host.index).collect()];
    lab.set_faults(&faults::partition(&groups))?;
    ctx.says(&one, "quorum-lost", 60)?;
    let replaced = |names: &[String]| names.len() == 3 && !names.contains(&one.name);
    voters(ctx, &rest, &replaced, "the others replace the server that is cut off", NOTICED + FILLED)?;
    one.shell(
        "systemctl stop muster k3s && grep -v ^server: /etc/rancher/k3s/config.yaml >/root/reset.yaml && chmod 600 /root/reset.yaml \
         && { k3s server --cluster-reset --config /root/reset.yaml >/root/reset.log 2>&1; \
         grep -q 'Managed etcd cluster membership has been reset' /root/reset.log; } && systemctl start muster",
    )?;
    voters(
        ctx,
        std::slice::from_ref(&one),
        &only(&one),
        "the server that was reset is a cluster of its own",
        90,
    )?;
    lab.heal()?;
    let began = Instant::now();
    let servers: Vec<&Host> = lab.hosts.iter().filter(|host| role(host) == "server").collect();
    ensure!(servers.len() == 4, "{} servers on both sides", servers.len());
    for host in &servers {
        let why = ctx.says(host, "members-split", 90)?;
        host.is_unhealthy("--ready")?;
        ctx.fact("line", format!("{}: {}", why.rule, why.detail));
    }
    ctx.fact_seconds("split_said_seconds", began);
    // Wait longer than the grace for a dead server: neither side changes.
    std::thread::sleep(FROZEN);
    ensure!(probe::members(&one)?.voting_nodes() == [one.name.clone()], "the side that goes was changed");
    let stays = rest.iter().find(|host| role(host) == "server").context("no server stays")?;
    ensure!(replaced(&probe::members(stays)?.voting_nodes()), "the side that stays was changed");
    let shown = one.shell(&format!("muster fold --into {}; true", stays.name))?;
    ensure!(shown.contains("namespaces") && shown.contains("Nothing was done"), "{shown}");
    let began = Instant::now();
    let folded = crate::scenarios::commands::orders::give_order(
        ctx,
        &one,
        &format!("fold --into {} --wait", stays.name),
    )?;
    ensure!(folded["state"] == "done", "{folded}");
    ctx.until("what the server that goes over had is moved aside", 60, || {
        Ok(one.path("/var/lib/rancher/k3s-discarded-1").exists().then_some(()))
    })?;
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    ctx.fact_seconds("folded_seconds", began);
    ensure!(role(&one) == "agent", "{} is {}, and the servers are complete", one.name, role(&one));
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}
