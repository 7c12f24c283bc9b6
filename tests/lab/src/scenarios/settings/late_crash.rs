//! A flag with which k3s is healthy at first, and crashes half a minute later.

use anyhow::{Result, ensure};

use super::revisions::{config, wait_for};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "config-late-crash",
    "a flag that makes k3s crash late reaches one of three servers, and goes back",
    stops_at_first_server,
)
.long()
.stand_in_only("no flag makes a real k3s crash after a chosen time")];

const SET_FLAG: &str = "set k3s.server-config.kube-scheduler-arg crash-after=45 --no-rehearsal";

fn await_rollback(ctx: &Context, server: &Host) -> Result<()> {
    wait_for(ctx, server, "muster config history | grep 'taken back'", 420)?;
    wait_for(ctx, server, "grep crash-after /etc/rancher/k3s/config.yaml; test $? = 1", 60)
}

fn stops_at_first_server(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).default_waits().up()?;
    config(ctx, &lab.hosts[0], "undone_seconds", SET_FLAG, false)?;
    lab.hosts.iter().try_for_each(|host| await_rollback(ctx, host))?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;

    let mut crashed = 0;
    for host in &lab.hosts {
        crashed += usize::from(host.journal(Some("k3s"), &[])?.contains("crash-after"));
    }
    ensure!(crashed == 1, "k3s has crashed on {crashed} servers");
    Ok(())
}
