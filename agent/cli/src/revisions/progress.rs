//! Submits a change of the cluster's settings to Muster's service, and follows its progress (the receipt).
//!
//! A `Revisions` value describes the change: the settings before and after it, and its stage. The change is
//! submitted twice: first as a proposal that every machine checks, and then for the rollout.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Answer, Follow, follow_order};
use muster_client::cli::terminal::screen;
use muster_client::cli::{WAITING, print_json};
use muster_core::config::revisions::{Revisions, Stage};
use muster_core::order::{Blocker, Cause, Receipt, State};
use muster_policies::revisions::receipt::Snapshot;
use muster_sys::edge::{clock, fs};

use super::manifests::await_manifests;
use super::state::{read_overview, read_stored};
use muster_daemon::revisions::REQUEST;

/// How long the machines may take to check a proposal. A machine that only polls may need a minute to hear of it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(150);
const RESUBMIT_INTERVAL: Duration = Duration::from_secs(2);

fn submit(ctx: &Invocation, change: &Revisions) -> anyhow::Result<()> {
    Ok(REQUEST.replace(&ctx.state_dir(), change)?)
}

/// Follows a submitted change to the end. `derive_receipt` computes the receipt from the current state.
fn follow_change(
    ctx: &Invocation,
    change: &Revisions,
    timeout: Option<Duration>,
    derive_receipt: &dyn Fn(&Snapshot<'_>) -> Receipt,
) -> anyhow::Result<Answer> {
    let follow = Follow { timeout, prints_receipt: false, ..Follow::default() };
    let state_dir = ctx.state_dir();
    let mut resubmit_at = clock::now();

    follow_order(ctx, follow, &mut |status| {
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
            if let Err(cause) = submit(ctx, change) {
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
    submit(ctx, proposal)?;
    let mut answer =
        follow_change(ctx, proposal, Some(CHECK_TIMEOUT), &|snapshot| snapshot.derive_vote_receipt())?;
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

/// Submits a change of the settings in force, and follows the rollout until every live machine has it, and k3s
/// has applied the manifests among `files`.
pub(super) fn roll_out(
    ctx: &Invocation,
    change: &Revisions,
    files: &BTreeSet<String>,
    no_wait: bool,
) -> anyhow::Result<u8> {
    submit(ctx, change)?;
    follow_rollout(ctx, change, files, no_wait)
}

/// Follows a change again after this server's reboot. The service does not keep a change that it has postponed, so
/// that one is submitted again. Its stamp is the same, so it cannot be applied twice.
pub(super) fn resume_rollout(
    ctx: &Invocation,
    change: &Revisions,
    files: &BTreeSet<String>,
    no_wait: bool,
) -> anyhow::Result<u8> {
    let is_unsaved = read_stored(ctx)?.is_none_or(|saved| saved.stamp < change.stamp);
    if is_unsaved && fs::known_there(&REQUEST.path(&ctx.state_dir())).is_absent() {
        submit(ctx, change)?;
    }
    follow_rollout(ctx, change, files, no_wait)
}

fn follow_rollout(
    ctx: &Invocation,
    change: &Revisions,
    files: &BTreeSet<String>,
    no_wait: bool,
) -> anyhow::Result<u8> {
    Ticket::Revision { change: Box::new(change.clone()), files: files.clone(), no_wait }.hand_out(ctx);
    let mut answer = follow_change(ctx, change, None, &|snapshot| snapshot.derive_receipt(no_wait))?;

    // With `--no-wait`, "done" only means that the rollout has begun.
    if no_wait && answer.is_done() {
        answer.receipt.state = State::Running;
    }
    let answer = await_manifests(ctx, files, answer)?;
    if ctx.json {
        print_json(&answer.receipt)?;
    }

    let done = match change.stamp.stage {
        Stage::Undone => format!("Revision {} was taken back.", change.stamp.number),
        _ => format!("Every live machine has revision {}.", change.stamp.number),
    };
    Ok(answer.conclude(&done, "It has begun. To see how far it is: muster config diff"))
}
