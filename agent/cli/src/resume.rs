//! Continues a command that was waiting when its `--ssh` connection was lost, from the ticket that the workstation
//! has kept. Only the command's second half runs: it follows the order, and finishes what is left.

use std::time::Duration;

use anyhow::{Context, ensure};
use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::{Issued, Ticket};
use muster_client::cli::order::{Follow, Wait, follow_order, reserve_stdout};
use muster_client::cli::status::health::{HealthQuery, health};
use muster_client::cli::terminal::follow::REBOOT_TIMEOUT;
use muster_client::cli::terminal::screen::Detail;
use muster_client::cli::{reboot, remove};
use muster_core::order::{OrderId, OrderKind, Receipt, Step, find_parked_blocker};
use muster_core::status::Status;
use muster_core::types::{Phase, Secret};
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;

use super::remove::leave;
use super::rollout::ServingServer;
use super::{adopt, founding, pause, recover, revisions, secrets, token, up, upgrade};

const UNKNOWN_RESULT: &str = "the operation's result is unknown. To see it, on any server: muster status";

pub(super) fn resume(ctx: &Invocation, ticket: serde_json::Value) -> anyhow::Result<u8> {
    // The parser's error is left out, because it may quote a secret.
    let Issued { machine, ticket } = serde_json::from_value::<Issued<Ticket>>(ticket)
        .ok()
        .context("another version of Muster has begun this command")
        .context(UNKNOWN_RESULT)?;
    if !matches!(ticket, Ticket::Health { .. }) {
        reserve_stdout(ctx);
        await_own_start(ctx, &ticket).context(UNKNOWN_RESULT)?;
    }
    // A name or a floating address may lead to another machine now, which knows nothing of a local request.
    if let (Some(issuer), Ok(status)) = (machine, ctx.status()) {
        let name = status.node.name;
        // A Muster that cannot read its settings does not know its name.
        let is_same_machine = name == issuer || name.is_empty() || issuer.is_empty();
        ensure!(is_same_machine, "this is {name}, but the command began on {issuer}, so {UNKNOWN_RESULT}");
    }

    let http = Http::new();
    let reach_cluster = || ServingServer::after_order(ctx)?.into_cluster(&http);
    match ticket {
        Ticket::Reboot(ordered) => reboot::follow_reboots(ctx, &reach_cluster()?, ordered, Wait::ALWAYS),
        Ticket::Remove(removal) => remove::resume(ctx, &reach_cluster()?, &removal),
        Ticket::Leave(request) => leave::follow_leave(ctx, request, Wait::ALWAYS).map(|answer| answer.code),
        Ticket::UpgradeK3s(order) => upgrade::follow_k3s_upgrade(ctx, &order, Wait::ALWAYS),
        Ticket::UpgradeMuster(release) => upgrade::self_upgrade::follow(ctx, &release, Wait::ALWAYS),
        Ticket::Revision { change, files, no_wait } => revisions::resume(ctx, &change, &files, no_wait),
        Ticket::RotateKey { from } => secrets::follow_rotation(ctx, &from),
        Ticket::RotateToken { old, new, passwords, wait } => {
            let server = ServingServer::after_order(ctx)?;
            token::finish(ctx, &server, &Secret::new(old), &Secret::new(new), passwords, wait)
        }
        Ticket::Pause(order) => pause::follow_again(ctx, &order),
        Ticket::TakeOver { order } => adopt::follow_take_over(ctx, order),
        Ticket::Recover { after } => recover::follow_recovery(ctx, Wait::ALWAYS, after),
        Ticket::Destroyed(names) => {
            let cluster = reach_cluster()?;
            recover::destroyed::follow(ctx, &cluster.runtime, &cluster.api, &names, Wait::ALWAYS)
        }
        Ticket::Fold { into, discarded } => recover::follow_fold(ctx, &into, discarded, Wait::ALWAYS),
        Ticket::Annul { era } => founding::follow_annulment(ctx, era, Wait::ALWAYS),
        Ticket::Founding { kind, era } => up::arrival::follow_founding(ctx, kind, era, Wait::ALWAYS),
        Ticket::Join => up::follow(ctx, &ctx.status_path(), Detail::BRIEF),
        Ticket::Health { ready, until_unix } => {
            let seconds = u64::try_from(until_unix.saturating_sub(clock::wall_seconds())).unwrap_or(0);
            health(ctx, HealthQuery { ready, wait: Some(Duration::from_secs(seconds)) })
        }
    }
}

/// Waits until this machine's status can be trusted. Just after a boot it lacks the other machines, so an order
/// would look finished or failed.
fn await_own_start(ctx: &Invocation, ticket: &Ticket) -> anyhow::Result<()> {
    let needs_api = matches!(
        ticket,
        Ticket::Reboot(_) | Ticket::Remove(_) | Ticket::Destroyed(_) | Ticket::RotateToken { .. }
    );
    let read_receipt = &mut |status: &Status| {
        let is_back = !status.has_just_started() && (status.phase == Phase::Serving || !needs_api);
        let steps = vec![Step::new(is_back, "Wait for this machine to start", "")];
        Receipt::from_steps(
            OrderId::new(OrderKind::Join, &status.node.name),
            steps,
            find_parked_blocker(status),
        )
    };

    let follow = Follow {
        timeout: Some(REBOOT_TIMEOUT),
        is_unattended: true,
        prints_receipt: false,
        ..Follow::default()
    };
    let answer = follow_order(ctx, follow, read_receipt)?;
    ensure!(answer.is_done(), "this machine has not become ready. Run muster why on it");
    Ok(())
}
