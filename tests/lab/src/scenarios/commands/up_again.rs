//! `muster up` on a server of a running cluster.

use anyhow::{Result, ensure};

use super::invite::run;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "up-fewer-servers",
        "muster up --servers 1 among three servers asks on a terminal, and needs --yes in a script",
        fewer_servers,
    ),
    Scenario::new(
        "up-again",
        "muster up waits for the agent that it starts, although the old one is slow to stop",
        await_new_agent,
    ),
];

/// The old agent writes its status during the stop. The new one begins late.
const SLOW_RESTART: &str = "[Service]\nExecStop=/bin/sleep 6\nExecStartPre=/bin/sleep 3\n";

fn await_new_agent(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let server = &lab.hosts[0];
    server.write("/etc/systemd/system/muster.service.d/slow.conf", SLOW_RESTART)?;

    for command in ["muster up", "muster up -v", "muster up --no-wait && muster health --wait 60"] {
        run(server, command)?;
        let state = server.shell("systemctl show --value --property SubState muster")?;
        ensure!(state.trim() != "start-pre", "{command} has ended before the new agent began");
    }
    Ok(())
}

fn fewer_servers(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let server = &lab.hosts[0];

    let shown = run(server, "echo n | script -qec 'muster up --servers 1' /dev/null; echo code $?")?;
    ensure!(shown.contains("[y/N]") && shown.contains("code 1"), "{shown}");
    ensure!(run(server, "muster config get servers")?.trim() == "3", "the answer no has changed the setting");
    ctx.fact("refused", shown);

    let refused = server.refuses("muster up --servers 1 </dev/null")?;
    ensure!(refused.contains("add --yes"), "{refused}");
    ensure!(run(server, "muster config get servers")?.trim() == "3", "a script has changed the setting");

    let warning =
        run(server, "cd /etc/muster && muster up --yes --servers 1 --token-file token 2>&1 >/dev/null")?;
    ensure!(warning.contains("from 3 to 1"), "{warning}");
    ctx.formed(&lab, &lab.hosts, 1, 240).map(drop)
}
