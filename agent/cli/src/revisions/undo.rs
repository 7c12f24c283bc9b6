//! `muster config undo`: goes back to the previous revision of the cluster's settings. The last change
//! may be what broke the cluster, so this needs no API, no other machine, no valid settings and no running Muster.

use anyhow::Context;
use muster_client::cli::context::Invocation;
use muster_client::cli::order::reserve_stdout;
use muster_client::cli::status::current;
use muster_client::cli::terminal::screen;
use muster_client::cli::{DONE, FAILED, print_json};
use muster_config::Env;
use muster_config::compare::list_differences;
use muster_core::config::revisions::{Revision, Revisions, Stage};
use muster_core::status::Status;
use muster_sys::edge::clock;

use super::change::{ChangeArgs, add_nothing_changed, back_up_result, require_server};
use super::preview::{is_healthy, print_effects};
use super::progress::roll_out;
use super::state::{find_highest_number, read_overview, read_stored};
use crate::local_k3s::LocalK3s;
use muster_daemon::revisions::check::Checker;
use muster_daemon::revisions::preview::Effects;

const NOTHING_TO_UNDO: &str =
    "there is no change to undo. Muster keeps the settings from before the last 10 changes";

pub(super) fn undo_change(ctx: &Invocation, args: ChangeArgs) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    require_server(ctx)?;
    let stored = read_stored(ctx)?.context(NOTHING_TO_UNDO)?;
    let previous = stored.next_undo_target().context(NOTHING_TO_UNDO)?;

    // The overview lists each machine's revision. It is missing if Muster could not start since the boot.
    let overview = read_overview(ctx).unwrap_or_default();
    let highest_number = find_highest_number(Some(&stored), &overview).map_err(add_nothing_changed)?;
    let status = ctx.status().ok();
    let name = status.as_ref().map_or("a server", |status| &status.node.name);

    let (paths, _) = ctx.local_k3s();
    let checker = Checker { paths: &paths, env: Env::of_command(), flags: &ctx.flags, address: None };
    // The effects are unknown if either revision cannot be loaded. The revisions are then compared directly, as they
    // are if no effective value changes.
    let effects = find_effects(&checker, &stored, previous).ok();
    let changes = match &effects {
        Some(effects) if !effects.changes.is_empty() => effects.changes.clone(),
        _ => list_differences(stored.in_force(), previous),
    };

    let lines: Vec<String> = changes.iter().map(ToString::to_string).collect();
    let reverted =
        stored.undo(name, highest_number, lines.clone(), clock::wall_seconds()).context(NOTHING_TO_UNDO)?;

    print_changes(&stored, &reverted, previous, &lines);
    if let Err(cause) = checker.check_proposal(previous, &ctx.read_ledger()?) {
        paragraph!("Warning: {cause:#}.");
    }
    print_consequences(effects.as_ref(), status.as_ref());

    if args.dry_run {
        if ctx.json {
            print_json(&Effects { changes, ..effects.unwrap_or_default() })?;
        }
        return Ok(DONE);
    }
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }

    // An undo must work without the API, so it awaits no manifest.
    let code = roll_out(ctx, &reverted, &Default::default(), args.no_wait)?;
    if code == DONE && !args.no_wait && ctx.status().is_ok_and(|status| is_healthy(&status)) {
        back_up_result(ctx, &ctx.settings()?);
    }
    Ok(code)
}

/// Prints which revision is taken back, and the `lines` that describe what changes.
fn print_changes(stored: &Revisions, reverted: &Revisions, previous: &Revision, lines: &[String]) {
    if stored.stamp.stage == Stage::Undone {
        println!("Revision {} was taken back already.", stored.stamp.number);
    }
    if stored.is_trying_new_settings() {
        println!("Revision {} is being rolled out. This takes it back:", stored.stamp.number);
    } else {
        println!("Revision {} goes back to {}:", reverted.stamp.number, describe_target(previous.number));
    }
    lines.iter().for_each(|line| println!("  {line}"));
}

/// Prints what the undo does to the machines, as far as that is known, and whether it can begin now.
fn print_consequences(effects: Option<&Effects>, status: Option<&Status>) {
    match effects.zip(status) {
        Some((effects, status)) => print_effects(effects, status),
        None => println!("k3s restarts where its settings change."),
    }
    let is_muster_running = status.and_then(current).is_some();
    if !is_muster_running {
        paragraph!("Muster does not run here. The undo begins when you start it: systemctl restart muster");
    }
}

/// Describes the revision to which an undo returns. Number 0 is the state before the first change.
pub(super) fn describe_target(number: u64) -> String {
    if number == 0 {
        "each machine's own settings".to_owned()
    } else {
        format!("the settings of revision {number}")
    }
}

fn find_effects(checker: &Checker<'_>, stored: &Revisions, previous: &Revision) -> anyhow::Result<Effects> {
    let before = checker.load_with(stored.in_force())?;
    let after = checker.load_with(previous)?;
    Effects::of(checker.paths, &stored.ca, &before, &after)
}
