//! `muster reboot`: orders a rolling reboot by annotating each Node with its current boot ID, and follows the
//! progress. The order is open until the boot ID changes. Each machine reboots as it would after an OS update:
//! drained, and one at a time.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use muster_core::order::check::machines::check_reboots;
use muster_core::order::reboot::{Presence, RebootNode, read_receipt};
use muster_core::order::{Blocker, Cause, Receipt, State};
use muster_core::status::Status;
use muster_core::types::labels::{CORDONED, ORDER};
use muster_core::types::{Instant, brief, listed};
use muster_kube::NodeInfo;
use muster_kube::orders::{REBOOT, has_open_reboot};
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use serde_json::json;

use super::cluster::Cluster;
use super::order::ticket::{OrderedReboot, Ticket};
use super::order::{Follow, Wait, follow_with_ticket, reserve_stdout};
use super::remote::Remote;
use super::terminal::screen;
use super::{DONE, FAILED, Invocation};

const NODE_LIST_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, clap::Args)]
pub struct RebootArgs {
    /// The machines to reboot, by their names in muster status.
    #[arg(value_name = "NAME", required_unless_present_any = ["all", "cancel"])]
    names: Vec<String>,
    /// Reboot every machine, the servers first.
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Cancel pending reboots: those of the named machines, or all of them.
    #[arg(long)]
    cancel: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: Wait,
}

pub fn reboot_by_kubeconfig(ctx: &Invocation, remote: &Remote, args: &RebootArgs) -> anyhow::Result<u8> {
    // A reboot can be withdrawn whatever the state of the cluster.
    let status = if args.cancel { remote.read_status()? } else { remote.read_status_for_order()? };
    reboot(ctx, Cluster::of_kubeconfig(remote, status, &Http::new())?, args)
}

pub fn reboot(ctx: &Invocation, cluster: Cluster<'_>, args: &RebootArgs) -> anyhow::Result<u8> {
    let Cluster { status, api, runtime, .. } = &cluster;
    let nodes = runtime.block_on(api.all_nodes_as_written())?;
    let selected = select_nodes(&nodes, &args.names)?;
    if args.cancel {
        return cancel_reboots(&cluster, selected);
    }

    reserve_stdout(ctx);
    let (ordered, skip_notes) =
        plan(status, selected, args.all).map_err(|cause| anyhow!("Nothing was changed. {cause}"))?;
    skip_notes.iter().for_each(|note| screen::paragraph(note));
    announce(ctx, status, &ordered);
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }

    if let Some(first) = ordered.first() {
        runtime.block_on(api.await_protection(&first.name)).context("nothing was changed")?;
    }
    ordered.iter().try_for_each(|node| set_order(&cluster, node, node.boot_id.as_deref()))?;
    follow_reboots(ctx, &cluster, ordered.into_iter().map(describe_order).collect(), args.wait)
}

fn describe_order(node: NodeInfo) -> OrderedReboot {
    OrderedReboot { name: node.name, boot_id: node.boot_id }
}

pub fn follow_reboots(
    ctx: &Invocation,
    Cluster { api, runtime, .. }: &Cluster<'_>,
    ordered: Vec<OrderedReboot>,
    wait: Wait,
) -> anyhow::Result<u8> {
    let ticket = Ticket::Reboot(ordered.clone());
    let mut current_nodes = None;
    let mut next_list_at = Instant::ZERO;
    let answer = follow_with_ticket(ctx, Follow { wait, ..Follow::default() }, &ticket, &mut |status| {
        if clock::now() >= next_list_at {
            current_nodes = runtime.block_on(api.all_nodes_as_written()).ok();
            next_list_at = clock::now() + NODE_LIST_INTERVAL;
        }
        build_receipt(status, &ordered, current_nodes.as_deref())
    })?;

    let exists = |name: &&str| current_nodes.iter().flatten().any(|node| node.name == *name);
    let rebooted = Vec::from_iter(ordered.iter().map(|node| &*node.name).filter(exists));
    Ok(answer.conclude(
        &format!("Done: {} rebooted.", listed(&rebooted)),
        "To see the progress: muster status. To stop: muster reboot --cancel",
    ))
}

fn cancel_reboots(cluster: &Cluster<'_>, nodes: Vec<NodeInfo>) -> anyhow::Result<u8> {
    let pending: Vec<NodeInfo> = nodes.into_iter().filter(has_open_reboot).collect();
    pending.iter().try_for_each(|node| set_order(cluster, node, None))?;
    match &*pending {
        [] => println!("No machine waits for a reboot from muster reboot."),
        _ => paragraph!("The reboot of {} is cancelled, unless it has begun.", join_names(&pending)),
    }
    Ok(DONE)
}

/// Writes the annotation that orders a reboot. Without `boot_id`, it removes the annotation.
fn set_order(cluster: &Cluster<'_>, node: &NodeInfo, boot_id: Option<&str>) -> anyhow::Result<()> {
    let Cluster { api, runtime, .. } = cluster;
    let fields = json!({ "metadata": { "annotations": { REBOOT: boot_id } } });
    runtime.block_on(api.merge_node(&node.name, fields, Some(&node.uid))).context("run the command again")
}

fn join_names(nodes: &[NodeInfo]) -> String {
    listed(&nodes.iter().map(|node| &*node.name).collect::<Vec<_>>())
}

/// The Nodes with these names, or all Nodes if `names` is empty.
fn select_nodes(nodes: &[NodeInfo], names: &[String]) -> anyhow::Result<Vec<NodeInfo>> {
    if let Some(name) = names.iter().find(|name| nodes.iter().all(|node| node.name != **name)) {
        bail!("there is no Node {}. Nothing was changed. To see the names: muster status", brief(name));
    }
    Ok(nodes.iter().filter(|node| names.is_empty() || names.contains(&node.name)).cloned().collect())
}

/// The Nodes to reboot, servers first. With `all`, also a message for each machine that is left out.
fn plan(status: &Status, nodes: Vec<NodeInfo>, all: bool) -> anyhow::Result<(Vec<NodeInfo>, Vec<String>)> {
    let boot_ids = Vec::from_iter(nodes.iter().map(|node| (&*node.name, node.boot_id.as_deref())));
    let left_out = check_reboots(status, &boot_ids, all).map_err(anyhow::Error::msg)?;
    let mut ordered = Vec::from_iter(nodes.into_iter().filter(|node| !left_out.contains_key(&node.name)));
    ordered.sort_by_key(|node| !node.is_server());
    Ok((ordered, left_out.into_values().collect()))
}

/// Tells the operator what will happen, before the confirmation.
fn announce(ctx: &Invocation, status: &Status, ordered: &[NodeInfo]) {
    match ordered {
        [one] => paragraph!("{} reboots when all servers are healthy. Its pods move away first.", one.name),
        _ => paragraph!(
            "{} reboot one at a time, while all servers are healthy. Their pods move away first.",
            join_names(ordered)
        ),
    }
    let runs_here = ctx.remote.is_none() && !Ticket::is_enabled();
    if runs_here && ordered.iter().any(|node| node.name == status.node.name) {
        paragraph!("The reboot of this machine ends this command, and nothing else.");
    }
    if let Some(pause) = status.paused() {
        let length = pause.describe_remaining();
        paragraph!("The cluster is paused {length}, so no reboot begins. To end the pause: muster resume");
    }
}

/// The progress of the reboots. `nodes` is the current list, if readable.
fn build_receipt(status: &Status, ordered: &[OrderedReboot], nodes: Option<&[NodeInfo]>) -> Receipt {
    let compare = |before: &OrderedReboot| {
        let name = before.name.clone();
        let Some(node) = nodes.unwrap_or_default().iter().find(|node| node.name == name) else {
            return RebootNode { name, presence: Presence::Gone, ..RebootNode::default() };
        };
        RebootNode {
            name,
            presence: if node.is_ready() { Presence::Ready } else { Presence::NotReady },
            is_ordered: has_open_reboot(node),
            is_cordoned: node.labels.contains_key(CORDONED),
            has_turn: node.labels.contains_key(ORDER),
            has_booted: node.boot_id != before.boot_id,
        }
    };

    let receipt = read_receipt(status, &Vec::from_iter(ordered.iter().map(compare)));
    if nodes.is_none() {
        let blocker = Blocker::new(Cause::Silent, "the Nodes cannot be listed");
        return Receipt::new(receipt.id, State::Waiting(blocker));
    }
    receipt
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::{self, cluster};

    use super::*;

    fn node(number: u8, boot: &str, labels: &[&str]) -> NodeInfo {
        let labels: serde_json::Map<_, _> =
            labels.iter().map(|label| ((*label).to_owned(), json!("x"))).collect();
        let metadata = json!({
            "name": format!("node{number}"), "uid": "u", "resourceVersion": "1",
            "labels": labels, "annotations": { REBOOT: "old" },
        });
        let object = json!({ "metadata": metadata, "status": { "nodeInfo": { "bootID": boot } } });
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn a_machine_that_would_never_reboot_is_refused_or_left_out() {
        type Change = fn(&mut Status);
        let changes: [(Change, &str); 3] = [
            (|status| status.peers[0].live = false, "does not answer"),
            (|status| status.peers.push(testing::peer("node2", "agent")), "several machines"),
            (|status| drop(status.peers.remove(1)), "fewer than three servers"),
        ];
        let nodes = || vec![node(2, "old", &[]), node(4, "old", &[])];
        assert_eq!(plan(&cluster(), nodes(), false).unwrap().0, nodes());
        for (change, cause) in changes {
            let mut status = cluster();
            change(&mut status);
            assert!(plan(&status, nodes(), false).unwrap_err().to_string().contains(cause), "{cause}");
            let (ordered, left_out) = plan(&status, nodes(), true).unwrap();
            assert!(join_names(&ordered) == "node4" && left_out[0].contains(cause), "{cause}");
        }
        assert!(select_nodes(&nodes(), &["node9".to_owned()]).is_err());
    }

    #[test]
    fn a_reboot_is_done_when_the_machine_has_booted_and_takes_pods_again() {
        let code = |now: Option<NodeInfo>| {
            let nodes = now.map(|node| [node]);
            let state = build_receipt(
                &cluster(),
                &[describe_order(node(2, "old", &[]))],
                nodes.as_ref().map(|nodes| &nodes[..]),
            )
            .state;
            state.is_final().then_some(if state == State::Done { DONE } else { FAILED })
        };
        assert_eq!(code(None), None);
        assert_eq!(code(Some(node(2, "old", &[]))), None);
        assert_eq!(code(Some(node(2, "new", &[ORDER]))), None);
        assert_eq!(code(Some(node(2, "new", &[]))), Some(DONE));
        assert_eq!(
            code(Some(NodeInfo { annotations: Default::default(), ..node(2, "old", &[]) })),
            Some(FAILED)
        );
    }
}
