//! Machines that get new addresses while they run.

use std::time::Instant;

use anyhow::{Result, ensure};

use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::repair::damage::write;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "heal-new-leases",
    "all running servers get new addresses: Muster reports the cause, and they serve again with the old ones",
    renumber,
)
.long()];

fn new_address(host: &Host) -> String {
    format!("10.77.0.{}", 200 + host.index)
}

fn renumber(ctx: &mut Context) -> Result<()> {
    // As without any seeds, they must find each other by scanning the subnet.
    let lab = ctx.cluster().servers(3).configure(|conf| conf.seeds.clear()).up()?;
    write(ctx, &lab.hosts[0], "first")?;

    readdress_all(&lab, Host::address, new_address)?;
    let began = Instant::now();
    for host in &lab.hosts {
        let why = ctx.says(host, "servers-renumbered", 120)?;
        ensure!(why.detail.contains(&new_address(host)), "{}", why.detail);
    }
    ctx.fact_seconds("reported_seconds", began);

    // The first way out that the report offers.
    readdress_all(&lab, new_address, Host::address)?;
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    for host in &lab.hosts {
        host.shell("kubectl get pod first -o json")?;
    }
    Ok(())
}

fn readdress_all(lab: &Lab, from: fn(&Host) -> String, to: fn(&Host) -> String) -> Result<()> {
    lab.hosts.iter().try_for_each(|host| lab.net().readdress(host.index, &from(host), &to(host)))
}
