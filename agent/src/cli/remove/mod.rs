//! `muster remove NAME` on a server. The submodules have `muster leave`, `muster reset` and `muster discarded`.

pub(super) mod discarded;
pub(super) mod leave;
pub(super) mod reset;
pub(super) mod wipe_check;

use muster_client::cli::context::Invocation;
use muster_client::cli::order::{Wait, reserve_stdout};
use muster_client::cli::remove::revocation::Revocation;
use muster_client::cli::remove::{self, RemoveArgs, consequence, remove_by_kubeconfig};
use muster_client::cli::terminal::screen;
use muster_client::cli::{DONE, FAILED};
use muster_sys::edge::http::Http;

use super::rollout::ServingServer;

pub(super) fn remove(ctx: &Invocation, args: &RemoveArgs) -> anyhow::Result<u8> {
    if let Some(remote) = &ctx.remote {
        return remove_by_kubeconfig(ctx, remote, args);
    }

    let http = Http::new();
    let cluster = ServingServer::here(ctx, "muster remove")?.reach_cluster(&http)?;
    let own = cluster.status.own();
    if args.cancel || args.find_machine(&cluster.status)?.is_none_or(|machine| machine.id != own.id) {
        return remove::remove(ctx, cluster, args);
    }

    // The machine to remove is this server itself, so it revokes its own membership and then leaves.
    reserve_stdout(ctx);
    paragraph!("{} is this machine. It leaves the cluster, and its data is moved aside.", own.name);
    paragraph!("{}", consequence(&cluster.status, &own.name));
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }

    // The revocation comes first, because this server cannot use the cluster's API once it has left.
    let revocation = Revocation::find(&cluster, &own.name, Some(&own));
    revocation.record(&cluster)?;
    revocation.confirm(ctx, &cluster);
    let code = leave::leave(ctx, "muster remove", args.ignore_budgets, true, Wait::ALWAYS)?;
    if code == DONE {
        revocation.describe_next_steps();
    } else {
        paragraph!("This machine stays revoked. To take that back: muster remove {} --cancel", own.name);
    }
    Ok(code)
}
