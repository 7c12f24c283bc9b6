//! Muster removes its objects when their reason goes, and its files have the right modes.

mod modes;
mod rows;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use self::rows::{End, ROWS, SHELL_FUNCTIONS};
use crate::host::Host;
use crate::net;
use crate::scenarios::{Context, Scenario};

const POLL_INTERVAL: Duration = Duration::from_secs(3);

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "leftovers",
        "Muster finds what an earlier run has left in the API and on the machine, and removes it; the uninstall takes the rest",
        remove_leftovers,
    ),
    Scenario::new(
        "file-modes",
        "files and directories have their modes on a new and an upgraded machine, and a group reads the kubeconfig",
        modes::check_modes,
    )
    .long()
    .with_released(modes::RELEASE_WITH_UMASK),
];

fn remove_leftovers(ctx: &mut Context) -> Result<()> {
    let plan = ctx.cluster().agents(1);
    let lab = plan.configure(|conf| (conf.founders, conf.listed) = (None, vec![net::address(1)])).up()?;
    let server = &lab.hosts[0];
    let run = |script: &str| server.shell(&format!("{SHELL_FUNCTIONS}{script}"));

    server.shell("systemctl stop muster")?;
    for row in ROWS {
        if let End::Removed { plant, is_gone } = row.end {
            run(plant).context(row.why)?;
            ensure!(run(is_gone).is_err(), "nothing was left behind for: {}", row.why);
        }
    }
    server.shell("systemctl start muster")?;

    let mut elsewhere = Vec::new();
    for row in ROWS {
        match row.end {
            End::Removed { is_gone, .. } => {
                ctx.until_every(POLL_INTERVAL, is_gone, 130, || Ok(run(is_gone).ok()))?;
            }
            End::PlayedBy(scenario) => elsewhere.push(scenario),
            End::Uninstalled | End::Stays => {}
        }
    }
    ctx.fact("other_rows_in", elsewhere.join(","));
    uninstall(&lab.hosts[1])
}

fn uninstall(agent: &Host) -> Result<()> {
    agent.shell("muster uninstall --yes")?;
    let rows = ROWS.iter().filter(|row| matches!(row.end, End::Uninstalled));
    for (_, patterns) in rows.flat_map(|row| row.modes) {
        let left = agent.shell(&format!("ls -d {patterns} 2>/dev/null; true"))?;
        ensure!(left.trim().is_empty(), "the uninstall has left {left}");
    }
    Ok(())
}
