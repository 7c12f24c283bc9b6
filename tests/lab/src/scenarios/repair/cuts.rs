//! Power cuts that lose unsynced data, at random moments of each procedure. `--seed` repeats the moments.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::Rng;
use rand::seq::IndexedRandom;
use serde_json::Value;

use crate::host::Host;
use crate::lab::{self, Lab};
use crate::pods;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::upgrades::upgrade;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("cuts-formation", "hosts lose power while they create their cluster", formation).long(),
    Scenario::new("cuts-join", "a new server and a new agent lose power while they join", join).long(),
    Scenario::new("cuts-rotation", "hosts lose power while the token and k3s's passwords change", rotation)
        .long(),
    Scenario::new("cuts-restore", "hosts lose power while the cluster goes back to a backup", restore).long(),
    Scenario::new("cuts-upgrade", "hosts lose power while k3s is upgraded", upgrades)
        .long()
        .with_next_release(),
    Scenario::new("cuts-image", "a host loses power just after it has unpacked an image", image)
        .long()
        .real_only("the stand-in runs no pods"),
];

/// How many times the power fails in each scenario.
const CUTS: usize = 3;
/// The seconds that a cluster gets after the last cut.
const RECOVERY: u64 = 180;

/// Three servers, which are still off. No server is replaced for the time that a cut takes.
fn servers(ctx: &mut Context) -> Result<Lab> {
    let (drop_in, sources) = upgrade::sources(ctx);
    ctx.cluster().servers(3).default_waits().losing_unsynced_data().file(drop_in, sources).off()
}

fn formed(ctx: &mut Context) -> Result<Lab> {
    let lab = servers(ctx)?;
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    mark(&lab.hosts[0], "before")?;
    Ok(lab)
}

/// Cuts the power of one or all of these hosts, again and again. `seconds` is about as long as the procedure
/// takes on the stand-in.
fn cut(ctx: &mut Context, lab: &Lab, hosts: &[Host], seconds: u64) -> Result<()> {
    let mut cuts = Vec::new();
    for _ in 0..CUTS {
        let pause = ctx.limit(seconds).mul_f64(ctx.dice.random_range(0.0..0.6));
        let one = std::slice::from_ref(hosts.choose(&mut ctx.dice).context("no host")?);
        let victims = if ctx.dice.random_bool(0.6) { hosts } else { one };
        std::thread::sleep(pause);
        let phase = |host: &Host| format!("{} {}", host.name, host.status().unwrap_or_default().phase);
        let phases: Vec<String> = victims.iter().map(phase).collect();
        cuts.push(format!("after {:.1} s: {}", pause.as_secs_f64(), phases.join(", ")));
        lab::all(victims, Host::power_cut)?;
        lab.start(victims)?;
    }
    eprintln!("==> {}: {}", ctx.name, cuts.join("; "));
    Ok(())
}

fn mark(server: &Host, word: &str) -> Result<()> {
    server.shell(&format!("kubectl label namespace default mark={word} --overwrite")).map(drop)
}

fn has_mark(server: &Host, word: &str) -> bool {
    let namespace = server.shell("kubectl get namespace default -o json").unwrap_or_default();
    serde_json::from_str::<Value>(&namespace).is_ok_and(|one| one["metadata"]["labels"]["mark"] == word)
}

/// Without a person, all hosts are one cluster that has the write from before the cuts.
fn recovered(ctx: &mut Context, lab: &Lab, servers: usize) -> Result<()> {
    let began = Instant::now();
    ctx.until("every server has the write from before", RECOVERY, || {
        let servers: Vec<&Host> = lab.hosts.iter().filter(|host| role(host) == "server").collect();
        Ok((!servers.is_empty() && servers.iter().all(|host| has_mark(host, "before"))).then_some(()))
    })?;
    ctx.formed(lab, &lab.hosts, servers, RECOVERY)?;
    ctx.fact_seconds("recovered_seconds", began);
    Ok(())
}

fn formation(ctx: &mut Context) -> Result<()> {
    let lab = servers(ctx)?;
    lab.start(&lab.hosts)?;
    cut(ctx, &lab, &lab.hosts, 15)?;
    let began = Instant::now();
    ctx.formed(&lab, &lab.hosts, 3, 2 * RECOVERY)?;
    ctx.fact_seconds("formed_seconds", began);
    ctx.certificate(&lab.hosts).map(drop)
}

fn join(ctx: &mut Context) -> Result<()> {
    let mut lab = formed(ctx)?;
    let certificate = ctx.certificate(&lab.hosts)?;
    // A server that has left makes room for one of the new hosts.
    let leaver = lab.hosts.remove(2);
    leaver.shell("muster leave --yes")?;
    ctx.says(&leaver, "left-cluster", 90)?;
    leaver.power_off()?;
    let new = [ctx.add_host(&mut lab, 4, "node4")?, ctx.add_host(&mut lab, 5, "node5")?];
    lab.start(&new)?;
    cut(ctx, &lab, &new, 10)?;
    recovered(ctx, &lab, 3)?;
    ensure!(ctx.certificate(&lab.hosts)?.identity() == certificate.identity(), "the certificate changed");
    Ok(())
}

fn rotation(ctx: &mut Context) -> Result<()> {
    const PASSWORD: &str = "/etc/rancher/k3s/muster-server-token";
    let lab = formed(ctx)?;
    let (server, old) = (&lab.hosts[0], lab.hosts[0].read(PASSWORD));
    // The command follows the work, so it ends with the host's power.
    server.shell("muster token rotate --passwords >/run/new-token 2>/run/rotation </dev/null &")?;
    let token = ctx.until_every(Duration::from_millis(50), "the command prints the new token", 60, || {
        Ok(server.read("/run/new-token").filter(|token| token.ends_with(b"\n")))
    })?;
    cut(ctx, &lab, &lab.hosts, 30)?;
    ctx.until("every host has the new token, and k3s the new password", 2 * RECOVERY, || {
        let has_token =
            |host: &Host| host.shell("muster token show").is_ok_and(|own| own.as_bytes() == token);
        let is_done = |host: &Host| has_token(host) && host.read(PASSWORD) != old;
        Ok(lab.hosts.iter().all(is_done).then_some(()))
    })?;
    // A server that has lost a password would only notice at its next start.
    lab::all(&lab.hosts, Host::power_cut)?;
    lab.start(&lab.hosts)?;
    recovered(ctx, &lab, 3)
}

fn restore(ctx: &mut Context) -> Result<()> {
    let lab = formed(ctx)?;
    let server = &lab.hosts[0];
    let backup: Value = serde_json::from_str(&server.shell("muster backup now --output json")?)?;
    mark(server, "after")?;
    server.shell(&format!("muster recover --from {} --yes", backup["id"].as_str().context("no backup")?))?;
    cut(ctx, &lab, &lab.hosts, 15)?;
    recovered(ctx, &lab, 3)
}

fn upgrades(ctx: &mut Context) -> Result<()> {
    let (lab, release) = (formed(ctx)?, upgrade::good(ctx));
    for host in &lab.hosts {
        upgrade::put(host, &release)?;
        host.shell("sync -f /opt")?;
    }
    lab.hosts[0].shell(&format!("muster upgrade k3s {} --yes", upgrade::short(&release)))?;
    cut(ctx, &lab, &lab.hosts, 40)?;
    upgrade::reaches(ctx, &lab, &release, 400)?;
    recovered(ctx, &lab, 3)
}

fn image(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).losing_unsynced_data().up()?;
    let host = &lab.hosts[0];
    pods::start_web(&lab, host)?;
    pods::web_answers(&lab, host, 1, ctx.limit(30))?;
    host.power_cut()?;
    lab.start(&lab.hosts)?;
    pods::web_answers(&lab, host, 1, ctx.limit(30)).context("after the power cut").map(drop)
}
