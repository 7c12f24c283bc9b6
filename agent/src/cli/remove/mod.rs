//! `muster remove NAME` on a server. The submodules have `muster leave`, `muster reset` and `muster discarded`.

pub(super) mod discarded;
pub(super) mod leave;
pub(super) mod reset;
pub(super) mod wipe_check;

use muster_client::cli::FAILED;
use muster_client::cli::context::Invocation;
use muster_client::cli::order::{Wait, reserve_stdout};
use muster_client::cli::remove::{self, RemoveArgs, consequence, remove_by_kubeconfig};
use muster_client::cli::terminal::screen;
use muster_sys::edge::http::Http;

use super::rollout::ServingServer;

pub(super) fn remove(ctx: &Invocation, args: &RemoveArgs) -> anyhow::Result<u8> {
    if let Some(remote) = &ctx.remote {
        return remove_by_kubeconfig(ctx, remote, args);
    }

    let server = ServingServer::here(ctx, "muster remove")?;
    let own = &server.status.node;
    if args.find_machine(&server.status)?.is_none_or(|machine| machine.id != own.id) {
        return remove::remove(ctx, server.reach_cluster(&Http::new())?, args);
    }

    reserve_stdout(ctx);
    paragraph!("{} is this machine. It leaves the cluster, and its data is moved aside.", own.name);
    paragraph!("{}", consequence(&server.status, &own.name));
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }
    leave::leave(ctx, "muster remove", args.ignore_budgets, true, Wait::ALWAYS)
}
