//! `muster adopt --take-over`: orders the machines to replace k3s's unit and settings with Muster's, one at a
//! time.

use anyhow::{Context, anyhow, ensure};
use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Follow, follow_with_ticket, reserve_stdout};
use muster_client::cli::terminal::screen;
use muster_client::cli::{FAILED, runtime};
use muster_core::decide::admission::adoption::TakeOverFacts;
use muster_core::decide::adoption::AdoptRequest;
use muster_core::order::rollout::read_take_over;
use muster_core::types::listed;
use muster_kube::NodeInfo;
use muster_sys::edge::http::Http;

use super::AdoptArgs;
use crate::recover::destroyed::ready_api;
use crate::rollout::ServingServer;
use muster_daemon::adopt::flags::K3sFlags;
use muster_daemon::engine::requests;

pub(super) fn take_over(ctx: &Invocation, args: &AdoptArgs) -> anyhow::Result<u8> {
    ensure!(
        ctx.read_ledger().is_ok_and(|record| record.adoption.is_some()),
        "Muster has not adopted this machine. Run this on a server that it has, or begin with: muster adopt --yes"
    );
    reserve_stdout(ctx);
    let server = ServingServer::here(ctx, "muster adopt --take-over")?;
    let (http, runtime) = (Http::new(), runtime()?);
    let api = runtime.block_on(ready_api(ctx, &http)).context("the API of this server takes no requests")?;
    let nodes = runtime.block_on(api.all_nodes())?;
    let machines = server.status.machines();
    let lacks_muster =
        |node: &NodeInfo| !machines.iter().any(|machine| machine.live && machine.name == node.name);
    let uninvited: Vec<&NodeInfo> = nodes.iter().filter(|node| lacks_muster(node)).collect();

    // The adoption state that each live machine gossips.
    let claims =
        || machines.iter().filter(|machine| machine.live).filter_map(|machine| machine.adoption.as_deref());
    let facts = TakeOverFacts {
        // A machine whose earlier take-over has failed does not block this order.
        obstacle: claims().filter(|claim| !claim.failed).find_map(|claim| claim.obstacle.as_deref()),
        without_muster: uninvited.iter().filter(|node| node.is_server()).map(|node| &*node.name).collect(),
        upgrade_plans: runtime.block_on(api.find_upgrade_plans())?,
    };
    facts.admit().map_err(|refusal| anyhow!("nothing was changed: {refusal}"))?;
    ensure!(
        args.accept_outage || !server.restart_stops_api(),
        "with fewer than three running servers, the API is down for some seconds while k3s restarts. Nothing was changed. To \
         begin: muster adopt --take-over --accept-outage"
    );

    print_consequences(&server, &nodes, &uninvited);
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }

    server.back_up()?;
    // Orders are numbered, so this one must be higher than any that a machine has seen.
    let order = claims().map(|claim| claim.order).max().unwrap_or(0).saturating_add(1);
    requests::submit(&server.settings.state_dir, &AdoptRequest::TakeOver { order })?;
    follow_take_over(ctx, order)
}

pub(crate) fn follow_take_over(ctx: &Invocation, order: u64) -> anyhow::Result<u8> {
    let ticket = Ticket::TakeOver { order };
    let answer =
        follow_with_ticket(ctx, Follow::default(), &ticket, &mut |status| read_take_over(status, order))?;
    if answer.is_done() {
        paragraph!("Done: Muster runs k3s on every machine that answers.");
    }
    Ok(answer.code)
}

/// Tells the operator what the take-over changes. `uninvited` are the Nodes on which Muster does not run.
fn print_consequences(server: &ServingServer<'_>, nodes: &[NodeInfo], uninvited: &[&NodeInfo]) {
    paragraph!(
        "k3s runs with the same flags under Muster. It restarts once on each machine, in turns; pods keep running."
    );
    paragraph!(
        "From then on Muster prepares each host, keeps the number of servers at {}, and replaces a dead one with an agent. The servers now: {}.",
        server.settings.servers,
        list_names(nodes.iter().filter(|node| node.is_server()))
    );
    if !server.settings.host.skip.contains(muster_core::profile::METADATA_ROW) {
        paragraph!(
            "Pods outside the host network lose access to a cloud's metadata service. If they use the machine's role, first set host.skip = [\"metadata\"] on each machine."
        );
    }
    paragraph!("Do not run the old installer, playbook or Terraform module on these machines again.");
    let with_shared_kubeconfig = list_names(nodes.iter().filter(|node| shares_kubeconfig(node)));
    if !with_shared_kubeconfig.is_empty() {
        paragraph!(
            "/etc/rancher/k3s/k3s.yaml becomes private to root. For other users, run muster kubeconfig --user NAME, or \
             set write-kubeconfig-group. This concerns: {with_shared_kubeconfig}."
        );
    }
    let uninvited = list_names(uninvited.iter().copied());
    if !uninvited.is_empty() {
        paragraph!("These agents follow when you invite them: {uninvited}.");
    }
}

/// Whether k3s writes its kubeconfig on this Node with another mode than 600, which is private to root.
fn shares_kubeconfig(node: &NodeInfo) -> bool {
    let Some(flags) = K3sFlags::of(node) else { return false };
    flags.values("write-kubeconfig-mode").iter().any(|mode| mode.trim_start_matches('0') != "600")
}

fn list_names<'a>(nodes: impl Iterator<Item = &'a NodeInfo>) -> String {
    listed(&nodes.map(|node| &*node.name).collect::<Vec<_>>())
}
