//! Hosts that must stay outside: another token, other parameters.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::rules;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::setup::layer;
use crate::status::Why;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "different-parameters",
        "hosts with other parameters: no vote, and both sides name the key and both values",
        different_parameters,
    ),
    Scenario::new(
        "wrong-token",
        "a host with another token stays outside, and its datagrams are dropped and counted",
        wrong_token,
    ),
];

pub(super) fn wrong_token(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).default_waits().off()?;
    let stranger = ctx.add_host(&mut lab, 4, "node4")?;
    stranger.write_mode(conf::TOKEN_FILE, format!("{}\n", layer::token()), 0o600)?;
    lab.start(&lab.hosts)?;
    let members = &lab.hosts[..3];
    ctx.formed(&lab, members, 3, 90)?;
    let why = ctx.says(&stranger, rules::NO_PEER, 30)?;
    ctx.fact("line", format!("{}: {}", why.rule, why.detail));
    let dropped = |host: &Host| host.status().map_or(0, |status| status.gossip.dropped_unopened);
    // The outsider may contact any member, so sum the dropped datagrams of all members.
    let total = || members.iter().map(dropped).sum::<u64>();
    let before = total();
    let after = ctx.until("the members count more of the stranger's datagrams", 60, || {
        let now = total();
        Ok((now > before).then_some(now))
    })?;
    ctx.fact("dropped_unopened", after);
    let watched = Instant::now();
    while watched.elapsed() < Duration::from_secs(5) {
        let status = stranger.status().unwrap_or_default();
        ensure!(status.certificate.is_none(), "the stranger holds a certificate");
        ensure!(status.says(rules::NO_PEER), "the stranger no longer says `{}`", rules::NO_PEER);
        let known =
            members.iter().filter_map(Host::status).any(|s| s.peers.iter().any(|p| p.name == "node4"));
        ensure!(!known, "a member knows the stranger");
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

pub(super) fn different_parameters(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).default_waits().off()?;
    let odd = &lab.hosts[2];
    odd.write(conf::DROP_IN, "servers = 5\n")?;
    lab.start(&lab.hosts)?;
    differ(ctx, &lab, "servers", rules::SERVERS_KEYS, ["3", "5"])?;
    odd.write(conf::DROP_IN, "[k3s]\ncluster-cidr = \"10.52.0.0/16\"\n")?;
    odd.shell("systemctl restart --no-block muster.service")?;
    differ(ctx, &lab, "cluster_cidr", &["cluster-cidr"], ["10.42.0.0/16", "10.52.0.0/16"])?;
    odd.unlink(conf::DROP_IN);
    odd.shell("systemctl restart --no-block muster.service")?;
    let mended = Instant::now();
    ctx.formed(&lab, &lab.hosts, 3, 90)?;
    ctx.fact_seconds("formed_after_mending_seconds", mended);
    Ok(())
}

/// Every host on both sides reports the key and both values, and no host votes meanwhile.
fn differ(ctx: &mut Context, lab: &Lab, fact: &str, keys: &[&str], values: [&str; 2]) -> Result<()> {
    let began = Instant::now();
    for host in &lab.hosts {
        let what = format!("{} says `{}` with one of {keys:?} and {values:?}", host.name, rules::PARAMETERS);
        let why = ctx.until(&what, 45, || {
            let fits =
                |why: &Why| why.rule == rules::PARAMETERS && keys.iter().any(|key| why.detail.contains(key));
            let both = |why: &Why| values.iter().all(|value| why.detail.contains(value));
            let status = host.status().unwrap_or_default();
            Ok(status.why.into_iter().find(|why| fits(why) && both(why)))
        })?;
        ctx.fact(&format!("line_{fact}_{}", host.name), why.detail);
    }
    ctx.fact_seconds(&format!("{fact}_said_after_seconds"), began);
    let watched = Instant::now();
    while watched.elapsed() < Duration::from_secs(4) {
        for host in &lab.hosts {
            ensure!(host.certificate().is_none(), "{} holds a certificate: somebody voted", host.name);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}
