//! Times the way from three bare machines to three Ready servers.

use std::time::Instant;

use anyhow::Result;

use super::{Figures, Row, Side};
use crate::bench::{boot, oracle, whole};
use crate::scenarios::{Context, boot_bare, join_by_invitation, run_command};

const COMMANDS: [&str; 3] = [
    "muster up --servers 1",
    "muster config set api.floating-address 10.77.0.100 --yes",
    "muster up --servers 3",
];

pub(super) fn follow_readme(ctx: &mut Context, figures: &mut Figures) -> Result<()> {
    let lab = ctx.cluster().agents(2).default_waits().without_muster().unwatched().off()?;
    let (first, others) = (&lab.hosts[0], &lab.hosts[1..]);
    lab.hosts.iter().try_for_each(|host| boot_bare(ctx, host))?;

    let began = Instant::now();
    let report = |step: &str| eprintln!("  {:5.1} s  {step}", began.elapsed().as_secs_f64());
    figures.time(Row::Readme, Side::Muster, || {
        for command in COMMANDS {
            run_command(first, command)?;
            report(command);
        }
        for host in others {
            join_by_invitation(ctx, first, "", host)?;
            report(&format!("muster invite, for {}", host.name));
        }
        whole(&lab.hosts, ctx.limit(60))
    })
}

/// As k3sup does it: each server's installation returns when its service has started.
pub(super) fn join_by_hand(ctx: &mut Context, figures: &mut Figures) -> Result<()> {
    let lab = ctx.cluster().servers(3).without_muster().with_k3s().unwatched().off()?;
    let (first, others) = lab.hosts.split_at(1);
    boot(&lab)?;

    figures.time(Row::Readme, Side::Baseline, || {
        oracle::form(&lab.part(first), ctx.limit(60))?;
        for host in others {
            oracle::install_service(&lab, host, &first[0], "server")?;
            run_command(host, "systemctl daemon-reload && systemctl start k3s")?;
        }
        whole(&lab.hosts, ctx.limit(60))
    })
}
