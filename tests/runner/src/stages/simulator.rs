//! The stages of the simulator and the model. Each line of a list is one call of `cargo sim`.

use anyhow::Result;

use super::code::run_chosen_tests;
use crate::job::{Job, Priority};
use crate::options::Share;
use crate::results::Outcome;

const OPTIMISED: &str = "--profile checked --workspace --locked";

/// CI plays a share of these.
const DIVIDED: &[&str] = &[
    "--histories 20000",
    "--healing --histories 0",
    "--recovery --histories 0",
    "--restoring --histories 1000 --crash-points 1",
    "--losses --histories 70",
    "--upgrading --histories 300",
    "--adopting --histories 100",
    "--overlapping 2",
    "--polling rotation --histories 1000",
    "--polling rollout --histories 1000",
    "--polling reboot --histories 1000",
];

/// Only a whole run can show that every rule and remedy occurs.
const WHOLE: &[&str] =
    &["--healing --histories 3000 --crash-points 0", "--recovery --histories 600 --crash-points 0"];

/// Each of these programs is broken on purpose, and must be caught.
const CONTROLS: &[&str] = &[
    "--control hasty-restart",
    "--control no-admission",
    "--control no-receipts",
    "--recovery --controls --histories 100",
    "--control early-release --histories 50",
    "--control silence-is-proof --histories 7",
    "--control copies-overlooked --histories 7",
    "--control pause-holds-successor --histories 3",
    "--control only-last-server-stores --histories 3",
    "--control power-off-is-end --histories 3",
    "--control rewind-unrecorded --histories 3",
    "--control copy-takes-folder --histories 3",
    "--control move-unrecorded --histories 3",
    "--control kept-server-stops --histories 3",
    "--control careless-store --histories 50",
];

/// Shares divide the rounds among them.
const FRESH_ROUNDS: u64 = 4;
const FRESH_ROUND: &[&str] = &[
    "--fresh --histories 75000",
    "--healing --fresh --histories 37500",
    "--recovery --fresh --histories 5000",
    "--losses --fresh --histories 500",
    "--restoring --fresh --histories 12500",
    "--polling rotation --fresh --histories 5000",
    "--polling rollout --fresh --histories 5000",
    "--polling reboot --fresh --histories 5000",
];

pub fn model(job: &Job) -> Result<()> {
    build_and_test(job, "muster-model")?;
    // Seconds on the clock for each model. At low priority it may get no processor for minutes.
    let limit = if job.priority == Priority::Low { 1800 } else { 300 };
    job.execute(&mut job.program("muster-model", &format!("quick --limit {limit}")))
}

pub fn share_of_turn(job: &Job) -> Result<()> {
    build_and_test(job, "muster-sim")?;
    run_chosen_tests(job, &mut job.cargo(&format!("test {OPTIMISED} --test gossip -- --ignored")))?;
    play_fixed_seeds(job, Share::of_turn(job.run.turn, 10))?;
    simulate(job, "--years 10 --machines 240")?;
    CONTROLS.iter().try_for_each(|control| simulate(job, control))
}

pub fn full(job: &Job) -> Result<()> {
    build_and_test(job, "muster-sim")?;
    play_fixed_seeds(job, Share::WHOLE)
}

pub fn fresh(job: &Job) -> Result<()> {
    build_and_test(job, "muster-sim")?;
    let share = job.run.options.share;
    for round in (share.number..=FRESH_ROUNDS).step_by(usize::try_from(share.count)?) {
        let crash_points = if round == share.number { "" } else { "--crash-points 0" };
        for arguments in FRESH_ROUND {
            // The stage takes hours, so `--everything` keeps the result of each call.
            let part = format!("{arguments}, round {round}");
            if !job.run.results().is_settled(job.stage, Some(&part), &job.run.commit) {
                simulate(job, &format!("{arguments} {crash_points}"))?;
                job.record(Some(&part), Outcome::Passed, "")?;
            }
        }
    }
    if share.number == 1 {
        simulate(job, "--overlapping 17 --fresh")?;
    }
    simulate(job, "--years 10 --fresh")
}

fn build_and_test(job: &Job, program: &str) -> Result<()> {
    // With a test, the crates have the features that tests give them, so nothing is compiled twice.
    job.execute(&mut job.cargo(&format!("build {OPTIMISED} --bin {program} --test gossip")))?;
    run_chosen_tests(job, &mut job.cargo(&format!("test {OPTIMISED} --bin {program}")))
}

fn play_fixed_seeds(job: &Job, share: Share) -> Result<()> {
    for arguments in DIVIDED {
        simulate(job, &format!("--share {share} {arguments}"))?;
    }
    WHOLE.iter().try_for_each(|arguments| simulate(job, arguments))
}

fn simulate(job: &Job, arguments: &str) -> Result<()> {
    job.execute(&mut job.program("muster-sim", arguments))
}
