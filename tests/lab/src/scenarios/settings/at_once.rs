//! A setting that needs no restart of k3s reaches every machine at once.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::revisions::{config, invite_host};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "config-at-once",
    "a healing timeout reaches three servers and two idle workers within seconds, and Muster does not restart",
    reaches_all,
)];

/// Long enough for a worker to poll only once a minute.
const IDLE_SECONDS: u64 = 75;
/// A change that waits for a poll or for a timed health check takes longer, even on idle cores.
const LIMIT: Duration = Duration::from_secs(12);

/// Muster keeps its process ID when it restarts itself, so only its log shows that.
pub(crate) fn count_starts(hosts: &[Host]) -> Result<usize> {
    let mut starts = 0;
    for host in hosts {
        starts += host.journal(Some("muster"), &[])?.matches("node address").count();
    }
    Ok(starts)
}

fn reaches_all(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().servers(3).default_waits().up()?;
    for _ in 0..2 {
        invite_host(ctx, &mut lab, "--worker")?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ctx.throughout(IDLE_SECONDS, || Ok(()))?;
    let starts = count_starts(&lab.hosts)?;
    ensure!(starts >= lab.hosts.len(), "the log shows only {starts} starts of Muster");

    for (fact, grace) in [("first_seconds", 600), ("second_seconds", 700)] {
        let began = Instant::now();
        config(ctx, &lab.hosts[0], fact, &format!("set healing.grace-s {grace}"), true)?;
        ensure!(began.elapsed() < LIMIT, "the change took {:?}", began.elapsed());
    }
    config(ctx, &lab.hosts[0], "unchanged_seconds", "set healing.grace-s 700", true)?;

    for host in &lab.hosts {
        let has_switched = host.journal(Some("muster"), &[])?.contains("need no restart revision=2");
        ensure!(has_switched, "{} does not run with the second change", host.name);
    }
    let diff = lab.hosts[0].shell("muster config diff")?;
    ensure!(diff.contains("No machine differs"), "{diff}");
    ensure!(count_starts(&lab.hosts)? == starts, "Muster has restarted");
    Ok(())
}
