//! Groups that are too large to be safe with only a number of founders.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::{conf, net, rules};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("large-listed", "eight hosts from one file that lists three founders: those become the servers of one cluster, the others agents", listed),
    Scenario::new("large-advised", "twelve hosts with nothing said of founders wait; the line that muster why shows makes them one cluster", advised).long().stand_in_only(crate::scenarios::discovery::large::TOO_MANY_HOSTS),
];

/// The number of listed founders.
const LISTED: u8 = 3;

/// All hosts boot at once from one file that lists three of them as founders and has no seeds.
pub(super) fn listed(ctx: &mut Context) -> Result<()> {
    let listed: Vec<String> = (1..=LISTED).map(net::address).collect();
    let began = Instant::now();
    let lab = ctx
        .cluster()
        .servers(3)
        .agents(5)
        .default_waits()
        .configure(|conf| {
            (conf.founders, conf.seeds, conf.listed) = (None, Vec::new(), listed.clone());
        })
        .off()?;
    lab.start(&lab.hosts)?;
    let last = lab.hosts.last().context("a host")?;
    let why = ctx.says(last, rules::NOT_A_FOUNDER, 30)?;
    ensure!(why.detail.contains(&net::address(last.index)), "its own address is missing: {}", why.detail);
    ctx.fact("line", format!("{}: {}", why.rule, why.detail));
    founded_by(ctx, &lab, &listed)?;
    ctx.fact_seconds("formed_seconds", began);
    Ok(())
}

/// Twelve hosts boot without a `founders` setting. They wait, and the line that they suggest lets them
/// continue.
pub(super) fn advised(ctx: &mut Context) -> Result<()> {
    let lab =
        ctx.cluster().servers(3).agents(9).default_waits().configure(|conf| conf.founders = None).off()?;
    // The first few must not create a cluster before they see the others.
    for host in &lab.hosts {
        host.write(conf::DROP_IN, "timing.settle-ms = 30000\n")?;
    }
    lab.start(&lab.hosts)?;
    let mut lines = Vec::new();
    for host in &lab.hosts {
        let line = ctx.until("the advice names the line to write", 60, || {
            let why = host.status().and_then(|status| status.why.into_iter().next());
            Ok(why.and_then(|why| Some(why.next.split_once("muster there: ")?.1.to_owned())))
        })?;
        lines.push(line);
    }
    let line = lines.remove(0);
    ctx.fact("line", line.clone());
    let began = Instant::now();
    for host in &lab.hosts {
        host.write(conf::DROP_IN, format!("{line}\n"))?;
        host.shell("systemctl restart muster")?;
    }
    let listed: Vec<String> = line.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    founded_by(ctx, &lab, &listed)?;
    ctx.fact_seconds("formed_seconds", began);
    Ok(())
}

/// One cluster: the listed machines are its servers, the others agents.
fn founded_by(ctx: &Context, lab: &Lab, listed: &[String]) -> Result<()> {
    ensure!(listed.len() == usize::from(LISTED), "{listed:?} found");
    let rows = ctx.formed(lab, &lab.hosts, listed.len(), 120)?;
    ctx.certificate(&lab.hosts)?;
    for row in rows {
        let wanted = if listed.contains(&row.address) { "server" } else { "agent" };
        ensure!(row.role == wanted, "{} became `{}`, not `{wanted}`", row.name, row.role);
    }
    Ok(())
}
