//! Boots a stack and checks it, without the steps of a life.

use std::time::Instant;

use anyhow::{Context as _, Result};

use super::Image;
use super::stack::{Rows, Stack};
use crate::pods;
use crate::scenarios::Context;
use crate::site::{self, HealthCheck, Visitor};

/// # Errors
/// The stack does not come up, the site or the database does not answer, or Muster reports a problem.
pub fn run(ctx: &mut Context, stack: &Stack) -> Result<()> {
    let began = Instant::now();
    let say = |text: &str| super::say(began, text);
    let image = Image::new(ctx, Some(stack));
    let servers = stack.count_servers();
    let plan = ctx.cluster().servers(servers).agents(stack.machines - servers).default_waits();
    let lab = plan.without_muster().with_add_ons().off()?;
    let _mocks = stack.start_mocks(&lab.net())?;
    for host in &lab.hosts {
        stack.install(ctx, host, None)?;
        image.configure(host, &lab.hosts)?;
    }
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, servers.into(), 90)?;
    say("all Nodes are Ready");

    let server = &lab.hosts[0];
    pods::apply(server, &site::build_objects())?;
    stack.wait_until_up(ctx, server, say)?;
    ctx.fact_seconds("up_seconds", began);
    say("the stack is up");

    let address = stack.ingress_address();
    let visitor = Visitor::start(&lab.net(), Some(address), HealthCheck::Muster)?;
    ctx.until(&format!("the site answers at {address}"), 30, || Ok(visitor.is_served().then_some(())))
        .with_context(|| visitor.take_report().to_lines().join("\n"))?;
    say(&format!("the site answers at {address}"));

    if let Some(database) = stack.find_database() {
        ctx.fact("committed_rows", Rows::start(lab.net(), server, database)?.verify()?);
    }
    for host in &lab.hosts {
        let what = format!("{} reports no problem", host.name);
        ctx.until(&what, 30, || Ok(host.shell("muster health --all").ok()))?;
    }
    Ok(())
}
