//! Submits a change of the cluster's settings to Muster's service, and follows its progress (the receipt).
//!
//! A `Revisions` value describes the change: the settings before and after it, and its stage. The change is
//! submitted twice: first as a proposal that every machine checks, and then for the rollout.

use std::time::Duration;

use muster_client::cli::context::Invocation;
use muster_client::cli::order::{Answer, Follow, submit_and_follow};
use muster_client::cli::terminal::screen;
use muster_client::cli::{WAITING, print_json};
use muster_core::config::revisions::{Revisions, Stage};
use muster_core::order::{Blocker, Cause, Receipt, State};
use muster_policies::revisions::receipt::Snapshot;
use muster_sys::edge::{clock, fs};

use super::state::{read_overview, read_stored};
use muster_daemon::revisions::REQUEST;

/// How long the machines may take to check a proposal. A machine that only polls may need a minute to hear of it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(150);
const RESUBMIT_INTERVAL: Duration = Duration::from_secs(2);

/// Submits `change`, and follows it to the end. `derive_receipt` computes the receipt from the current state.
fn submit_change(
    ctx: &Invocation,
    change: &Revisions,
    timeout: Option<Duration>,
    derive_receipt: &dyn Fn(&Snapshot<'_>) -> Receipt,
) -> anyhow::Result<Answer> {
    let follow = Follow { timeout, prints_receipt: false, ..Follow::default() };
    let state_dir = ctx.state_dir();
    let submit = || anyhow::Ok(REQUEST.replace(&state_dir, change)?);
    let mut resubmit_at = clock::now();

    submit_and_follow(ctx, follow, submit, |status| {
        // Read errors are ignored: the change then counts as not yet delivered, and the next poll reads again.
        let saved = read_stored(ctx).unwrap_or_default();
        let overview = read_overview(ctx).unwrap_or_default();
        let snapshot = Snapshot { submitted: change, saved, overview, status };

        // If the service has consumed the request but holds the change back, submit it again at intervals.
        let should_resubmit = snapshot.is_postponed()
            && clock::now() >= resubmit_at
            && fs::known_there(&REQUEST.path(&state_dir)).is_absent();
        if should_resubmit {
            resubmit_at = clock::now() + RESUBMIT_INTERVAL;
            if let Err(cause) = submit() {
                let blocker = Blocker::new(Cause::Failed, format!("{cause:#}"));
                return Receipt { state: State::Refused(blocker), ..derive_receipt(&snapshot) };
            }
        }
        derive_receipt(&snapshot)
    })
}

/// Returns whether every live machine has accepted a proposal. Otherwise the reason is printed.
pub(super) fn collect_votes(ctx: &Invocation, proposal: &Revisions) -> anyhow::Result<bool> {
    println!("Every live machine checks the change.");
    let mut answer =
        submit_change(ctx, proposal, Some(CHECK_TIMEOUT), &|snapshot| snapshot.derive_vote_receipt())?;
    if answer.is_done() {
        return Ok(true);
    }

    // A timeout while waiting counts as a refusal.
    if let Some(blocker) = answer.receipt.state.blocker().cloned()
        && answer.code == WAITING
    {
        screen::error(&blocker.to_string());
        answer.receipt.state = State::Refused(blocker);
    }
    eprintln!("Nothing was changed.");
    if ctx.json {
        print_json(&answer.receipt)?;
    }
    Ok(false)
}

/// Submits a change of the settings in force, and follows the rollout until every live machine has it.
pub(super) fn roll_out(ctx: &Invocation, change: &Revisions, no_wait: bool) -> anyhow::Result<u8> {
    let mut answer = submit_change(ctx, change, None, &|snapshot| snapshot.derive_receipt(no_wait))?;

    // With `--no-wait`, "done" only means that the rollout has begun.
    if no_wait && answer.is_done() {
        answer.receipt.state = State::Running;
    }
    if ctx.json {
        print_json(&answer.receipt)?;
    }

    let done = match change.stamp.stage {
        Stage::Undone => format!("Revision {} was taken back.", change.stamp.number),
        _ => format!("Every live machine has revision {}.", change.stamp.number),
    };
    Ok(answer.conclude(&done, "It has begun. To see how far it is: muster config diff"))
}
