//! `muster remove NAME` on a server. The submodules have `muster leave`, `muster reset` and `muster discarded`.

pub(super) mod discarded;
pub(super) mod leave;
pub(super) mod reset;
pub(super) mod wipe_check;

use muster_client::cli::context::Invocation;
use muster_client::cli::order::{Wait, reserve_stdout};
use muster_client::cli::remove::revocation::Revocation;
use muster_client::cli::remove::{self, RemoveArgs, describe_remaining_servers, remove_by_kubeconfig};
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
    let own_node = cluster.status.own_as_peer();
    let removes_itself =
        !args.cancel && args.find_machine(&cluster.status)?.is_some_and(|machine| machine.id == own_node.id);
    if !removes_itself {
        return remove::remove(ctx, cluster, args);
    }

    reserve_stdout(ctx);
    paragraph!("{} is this machine. It leaves the cluster, and its data is moved aside.", own_node.name);
    paragraph!("{}", describe_remaining_servers(&cluster.status, &own_node.name));
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }

    // Revoke this machine's identity before it leaves, because it cannot use the cluster's API afterwards.
    let revocation = Revocation::find(&cluster, &own_node.name, Some(&own_node));
    revocation.record(&cluster)?;
    revocation.confirm(ctx, &cluster);
    let is_confirmed = true;
    let code = leave::leave(ctx, "muster remove", args.ignore_budgets, is_confirmed, Wait::ALWAYS)?;
    if code == DONE {
        revocation.print_next_steps();
    } else {
        paragraph!("This machine stays revoked. To take that back: muster remove {} --cancel", own_node.name);
    }
    Ok(code)
}
