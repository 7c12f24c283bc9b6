//! How long a cluster lacks voters after a vacancy and after a restore, next to an earlier Muster.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{median, phases, rounded};
use crate::host::Host;
use crate::lab::Lab;
use crate::probe;
use crate::scenarios::{Context, runner};
use crate::setup::Tell;
use crate::setup::binaries::Binaries;

/// Seconds of each run.
#[derive(Default)]
struct Runs {
    vacancy: Vec<f64>,
    restore: Vec<f64>,
    restore_steps: Vec<Vec<(String, f64)>>,
}

/// Measures both programs, each with a cluster of its own that takes all runs.
///
/// # Errors
/// A cluster does not form or recover.
pub fn run(binaries: &Binaries, baseline: &Path, rootfs: &Path, runs: u32, tell: Tell) -> Result<Value> {
    let ours = measure(binaries, rootfs, runs, tell)?;
    tell("the baseline");
    let theirs = measure(&Binaries { muster: baseline.to_owned(), ..binaries.clone() }, rootfs, runs, tell)?;
    let compared = |ours: &[f64], theirs: &[f64]| {
        let (ours, theirs) = (median(ours), median(theirs));
        json!({ "seconds": rounded(ours), "baseline_seconds": rounded(theirs), "ratio": rounded(ours / theirs) })
    };
    Ok(json!({
        "vacancy": compared(&ours.vacancy, &theirs.vacancy),
        "restore": compared(&ours.restore, &theirs.restore),
        "restore_steps": phases(ours.restore_steps.iter()),
        "runs": runs,
        "k3s": binaries.version,
        "stand_in": !binaries.real,
    }))
}

fn measure(binaries: &Binaries, rootfs: &Path, count: u32, tell: Tell) -> Result<Runs> {
    let mut runs = Runs::default();
    let mut ctx = Context::new(binaries, rootfs, format!("b{}-rejoin", std::process::id()), 1);
    let report = runner::play("rejoin", &mut ctx, false, |ctx| {
        let lab = ctx.cluster().servers(3).agents(1).up()?;
        for run in 1..=count {
            let (vacancy, steps) = (vacancy(ctx, &lab)?, restore(ctx, &lab)?);
            let restore = steps.last().map_or(0.0, |(_, seconds)| *seconds);
            tell(&format!("run {run}: a vacancy {vacancy:.1} s, a restore {steps:.1?}"));
            runs.restore_steps.push(steps);
            runs.vacancy.push(vacancy);
            runs.restore.push(restore);
        }
        Ok(())
    });
    ensure!(report.passed, "{}", report.why);
    Ok(runs)
}

/// Seconds from the removal of a server that leaves until the spare votes. The server then becomes the spare.
fn vacancy(ctx: &Context, lab: &Lab) -> Result<f64> {
    let servers = servers(lab);
    let leaving = servers.iter().find(|host| !probe::leads(host)).context("no follower")?;
    let witness = servers.iter().find(|host| host.index != leaving.index).context("one server")?;
    leaving.shell("muster leave --reason bench --yes")?;
    until_voters(ctx, witness, &(2..=2))?;
    let began = Instant::now();
    until_voters(ctx, witness, &(3..=3))?;
    let seconds = began.elapsed().as_secs_f64();
    ctx.says(leaving, "left-cluster", 30)?;
    leaving.shell("muster leave --cancel")?;
    ctx.formed(lab, &lab.hosts, 3, 90)?;
    Ok(seconds)
}

/// Seconds from the command that restores a backup until one, two and three servers vote again.
fn restore(ctx: &Context, lab: &Lab) -> Result<Vec<(String, f64)>> {
    let server = *servers(lab).first().context("no server")?;
    let backup: Value = serde_json::from_str(&server.shell("muster backup now --output json")?)?;
    let id = backup["id"].as_str().context("the backup has no name")?;
    let began = Instant::now();
    server.shell(&format!("muster recover --from {id} --yes"))?;
    let mut steps = Vec::new();
    for (name, voters) in [("one_votes", 1..=1), ("two_vote", 2..=3), ("three_vote", 3..=3)] {
        until_voters(ctx, server, &voters)?;
        steps.push((name.to_owned(), began.elapsed().as_secs_f64()));
    }
    ctx.formed(lab, &lab.hosts, 3, 90)?;
    Ok(steps)
}

fn servers(lab: &Lab) -> Vec<&Host> {
    lab.hosts.iter().filter(|host| host.status().is_some_and(|status| status.node.role == "server")).collect()
}

fn until_voters(ctx: &Context, asked: &Host, voters: &RangeInclusive<usize>) -> Result<()> {
    ctx.until(&format!("{} lists {voters:?} voters", asked.name), 120, || {
        Ok(probe::members(asked).is_ok_and(|members| voters.contains(&members.voters.len())).then_some(()))
    })
}
