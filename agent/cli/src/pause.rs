//! `muster pause` and `muster resume`. During a pause, Muster begins no replacement, planned restart or reboot.

use std::time::Duration;

use anyhow::{Context, ensure};
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Follow, follow_with_ticket};
use muster_client::cli::status::log::parse_duration_ms;
use muster_client::cli::terminal::screen;
use muster_client::cli::{DONE, FAILED, WAITING, print_json, status};
use muster_core::gossip::Role;
use muster_core::order::check::own;
use muster_core::order::rollout::read_pause;
use muster_core::status::Status;
use muster_core::status::pause::{StatusPause, format_name_list};
use muster_core::types::{Pause, format_duration};
use muster_sys::edge::clock;

use muster_daemon::engine::requests;

/// The longest pause, so that a forgotten one still ends.
const MAX_DAYS: u64 = 30;
/// The reason's length is limited, because every server gossips it.
const MAX_REASON_CHARS: usize = 200;
/// How long the servers may take to receive an order.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, clap::Args)]
pub(super) struct PauseArgs {
    /// How long, such as 30m, 4h or 2d. At most 30d.
    #[arg(long = "for", value_name = "TIME", default_value = "4h", value_parser = seconds)]
    seconds: u64,
    /// The reason, which muster status shows on every machine.
    #[arg(long, value_name = "TEXT", value_parser = reason_text)]
    reason: Option<String>,
}

fn seconds(text: &str) -> anyhow::Result<u64> {
    let seconds = parse_duration_ms(text)?.unsigned_abs() / 1_000;
    ensure!(seconds > 0, "to end a pause: muster resume");
    ensure!(seconds <= MAX_DAYS * 86_400, "a pause lasts at most {MAX_DAYS} days");
    Ok(seconds)
}

fn reason_text(text: &str) -> anyhow::Result<String> {
    ensure!(text.chars().count() <= MAX_REASON_CHARS, "give at most {MAX_REASON_CHARS} characters");
    Ok(muster_core::types::brief(text))
}

pub(super) fn pause(ctx: &Invocation, args: &PauseArgs) -> anyhow::Result<u8> {
    let before = server_status(ctx, "muster pause")?;
    let Some(after) = order_pause(ctx, &before, args.reason.as_deref().unwrap_or_default(), args.seconds)?
    else {
        return Ok(FAILED);
    };
    report(ctx, &after, || {
        let mut lines = vec![format!(
            "Paused for {}: no replacement, planned restart or reboot begins. Backups and the floating address continue.",
            format_duration(args.seconds)
        )];
        if let Some(old) = before.paused() {
            lines.push(format!("This replaces an earlier pause ({}).", old.origin()));
        }
        // `over_on` lists the servers by whose clocks the pause has already ended.
        if !after.over_on.is_empty() {
            lines.push(format!(
                "The clock of {} is ahead of this server's. Correct the clocks: the pause may end early if this server stops.",
                format_name_list(&after.over_on)
            ));
        }
        lines.push("To end it earlier: muster resume".to_owned());
        lines
    })
}

pub(super) fn resume(ctx: &Invocation) -> anyhow::Result<u8> {
    let before = server_status(ctx, "muster resume")?;
    // Send the order even if no pause is known here, because an unreachable server may still know of a pause.
    let after = order_pause(ctx, &before, /* reason */ "", /* seconds */ 0)?;
    let Some(after) = after else { return Ok(FAILED) };
    report(ctx, &after, || {
        let Some(old) = before.paused() else { return vec!["The cluster is not paused.".to_owned()] };
        let mut lines = vec![format!("The pause has ended ({}).", old.origin())];
        if before.wanted.heals {
            let silent = before.machines().into_iter().filter(|peer| peer.role == Role::Server && !peer.live);
            lines.extend(
                silent.map(|peer| format!("{} does not answer, and may be replaced now.", peer.name)),
            );
        }
        lines
    })
}

/// This machine's status, or an error if the command cannot pause or resume the cluster from here.
fn server_status(ctx: &Invocation, command: &str) -> anyhow::Result<Status> {
    require_root(&format!("{command} changes the cluster"))?;
    let status = ctx.status()?;
    own::check_pause(status::current(&status)).map_err(anyhow::Error::msg)?;
    Ok(status)
}

/// Orders a pause of `seconds` (0 resumes), and waits until the live servers have the order. `None` if refused.
fn order_pause(
    ctx: &Invocation,
    status: &Status,
    reason: &str,
    seconds: u64,
) -> anyhow::Result<Option<StatusPause>> {
    let cluster = status.certificate.as_ref().context("this machine knows no cluster")?.cluster_id.clone();
    let state_dir = ctx.state_dir();
    // Orders are numbered, and the new one must outrank both the one in force and one that is still pending.
    let pending_number = requests::read::<Pause>(&state_dir)
        .assume_absent("a pending request that cannot be read is overwritten by this one")
        .map(|order| order.number);
    let highest_number = pending_number.max(status.pause.as_ref().map(|pause| pause.number)).unwrap_or(0);
    let order =
        Pause::after(highest_number, clock::wall_seconds(), cluster, &status.node.name, reason, seconds);

    requests::submit(&state_dir, &order)?;
    follow_pause(ctx, &order)
}

/// Finishes a `pause` or `resume` whose order was given before the connection was lost.
pub(super) fn follow_again(ctx: &Invocation, order: &Pause) -> anyhow::Result<u8> {
    let Some(in_force) = follow_pause(ctx, order)? else { return Ok(FAILED) };
    report(ctx, &in_force, || vec!["The request is in force. To see it: muster status".to_owned()])
}

fn follow_pause(ctx: &Invocation, order: &Pause) -> anyhow::Result<Option<StatusPause>> {
    let follow = Follow { timeout: Some(DELIVERY_TIMEOUT), prints_receipt: false, ..Follow::default() };
    let ticket = Ticket::Pause(order.clone());
    let answer = follow_with_ticket(ctx, follow, &ticket, &mut |status| read_pause(status, order))?;
    if answer.code == FAILED {
        return Ok(None);
    }

    let in_force = ctx.status()?.pause.filter(|in_force| in_force.number >= order.number);
    in_force
        .context("Muster has not taken the request yet. It does when it runs: systemctl status muster")
        .map(Some)
}

/// Prints the result. The exit code is `WAITING` if a server has not received the order yet.
fn report(ctx: &Invocation, pause: &StatusPause, lines: impl Fn() -> Vec<String>) -> anyhow::Result<u8> {
    if ctx.json {
        print_json(pause)?;
    } else {
        lines().iter().for_each(|line| screen::paragraph(line));
    }
    if !pause.unaware.is_empty() {
        let unaware = format_name_list(&pause.unaware);
        screen::error(&format!("{unaware} has not received it yet. See muster why there"));
        return Ok(WAITING);
    }
    Ok(DONE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_has_a_unit_and_an_end() {
        assert_eq!([seconds("90s").unwrap(), seconds("4h").unwrap()], [90, 14_400]);
        assert!(seconds("30d").is_ok());
        for refused in ["4", "0h", "31d", "-1h", "forever", ""] {
            assert!(seconds(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn a_reason_reaches_no_terminal_with_escapes() {
        assert_eq!(reason_text("new\n\u{1b}[2Jdisks").unwrap(), "new  [2Jdisks");
        assert!(reason_text(&"ä".repeat(200)).is_ok() && reason_text(&"a".repeat(201)).is_err());
    }
}
