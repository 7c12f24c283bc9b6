//! `muster remove NAME`: takes any machine out of the cluster. It first revokes the machine's identity, so that
//! the servers refuse it. An order, in an annotation of its Node, then tells it to drain itself and stop k3s.
//!
//! ```text
//! its identity is revoked --> order on its Node --> it leaves, as after muster leave --> its Node is deleted
//! ```

pub mod revocation;

use anyhow::{Context, anyhow, bail};
use muster_core::decide::admission::wipe::admit_removal;
use muster_core::decide::admission::{Admitted, to};
use muster_core::decide::heal::LeaveRequest;
use muster_core::gossip::Role;
use muster_core::ledger::Record;
use muster_core::order::check::removal::{self, NodeToRemove, Removal, select_machine};
use muster_core::order::leave::LeaveOrder;
use muster_core::order::{Receipt, State};
use muster_core::status::{Status, StatusPeer};
use muster_core::types::{Known, counted};
use muster_kube::orders::{LEAVE, write_leave_order};
use muster_kube::{KubeApi, NodeInfo};
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use serde_json::json;

use self::revocation::Revocation;
use super::cluster::Cluster;
use super::context::required;
use super::order::ticket::{OrderedRemoval, Ticket};
use super::order::{Follow, follow_with_ticket, reserve_stdout};
use super::remote::Remote;
use super::terminal::screen;
use super::{DONE, FAILED, Invocation};

#[derive(Debug, Clone, clap::Args)]
pub struct RemoveArgs {
    /// The machine's name or address, as muster status shows it.
    name: String,
    /// Continue even if a PodDisruptionBudget blocks the drain. The pod that it protects is stopped.
    #[arg(long)]
    pub ignore_budgets: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub yes: bool,
    /// Allow a removed machine to rejoin. Then run muster leave --cancel on that machine.
    #[arg(long, conflicts_with = "ignore_budgets")]
    pub cancel: bool,
}

impl RemoveArgs {
    /// Looks up the machine by name or address in the status.
    pub fn find_machine(&self, status: &Status) -> anyhow::Result<Option<StatusPeer>> {
        let known: Vec<StatusPeer> = status.peers.iter().cloned().chain([status.own_as_peer()]).collect();
        let found = select_machine(&known, &self.name)
            .map_err(|refusal| anyhow!("nothing was changed: {refusal}"))?;
        Ok(found.cloned())
    }
}

pub fn remove_by_kubeconfig(ctx: &Invocation, remote: &Remote, args: &RemoveArgs) -> anyhow::Result<u8> {
    remove(ctx, Cluster::of_kubeconfig(remote, remote.read_status_for_order()?, &Http::new())?, args)
}

/// Removes a machine on which this command does not run.
pub fn remove(ctx: &Invocation, cluster: Cluster<'_>, args: &RemoveArgs) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    let Cluster { status, api, runtime, .. } = &cluster;
    let machine = args.find_machine(status)?;
    let machine = machine.as_ref();
    let name = machine.map_or(&*args.name, |peer| &peer.name);

    // Validate the name, because it becomes part of a URL.
    muster_config::node_name(name)
        .map_err(|cause| anyhow!("{name:?} is not the name of a machine: {cause}"))?;
    if args.cancel {
        return revocation::cancel(ctx, &cluster, name, machine);
    }

    let revocation = Revocation::find(&cluster, name, machine);
    match runtime.block_on(api.node(name)) {
        Known::Yes(node) => {
            remove_with_node(ctx, &cluster, args, name, machine, &node, &revocation.or_worker_of(&node))
        }
        Known::Absent if machine.is_some_and(StatusPeer::has_left) => {
            println!("{name} has left the cluster already.");
            remove_without_node(ctx, &cluster, &revocation)
        }
        Known::Absent if revocation.is_possible() => {
            paragraph!("{name} has no Node. Its identity is revoked, and it stays out of the cluster.");
            if !screen::is_confirmed(args.yes) {
                return Ok(FAILED);
            }
            remove_without_node(ctx, &cluster, &revocation)
        }
        Known::Absent => {
            bail!("there is no Node {name}. Nothing was changed. To see the names: muster status")
        }
        Known::Unknown(unread) => bail!("{unread}. Nothing was changed"),
    }
}

/// Removes a machine that has a Node: asks for confirmation, revokes the machine, tells it to leave if it still has
/// to, and deletes the Node.
fn remove_with_node(
    ctx: &Invocation,
    cluster: &Cluster<'_>,
    args: &RemoveArgs,
    name: &str,
    machine: Option<&StatusPeer>,
    node: &NodeInfo,
    revocation: &Revocation,
) -> anyhow::Result<u8> {
    let Cluster { status, record, api, runtime } = cluster;
    let has_volumes = runtime.block_on(api.may_hold_volumes(node));
    let removal = plan(status, record, machine, node, has_volumes)
        .map_err(|refusal| anyhow!("nothing was changed: {refusal}"))?;
    announce(cluster, machine, node, &removal);
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }

    if matches!(removal, Removal::Leave(_)) {
        // The servers discard an order that is written before the admission policy protects the Node from forgery.
        runtime.block_on(api.await_protection(name)).context("nothing was changed")?;
    }
    revocation.record(cluster)?;
    let now_unix = clock::wall_seconds();
    let request = LeaveRequest::by_person("muster remove", args.ignore_budgets, now_unix);
    if let (Removal::Leave(identity), Some(target)) = (&removal, machine) {
        let ordered_by = if ctx.remote.is_some() { "workstation" } else { status.node.name.as_str() };
        let annotation = write_leave_order(identity, ordered_by, now_unix, args.ignore_budgets);
        let fields = json!({ "metadata": { "annotations": { LEAVE: annotation } } });
        runtime.block_on(api.merge_node(name, fields, Some(&node.uid)))?;
        eprintln!("If you stop watching, run this command again to delete the Node.");
        let ordered =
            OrderedRemoval { request: request.clone(), target: target.clone(), node_uid: node.uid.clone() };
        let code = follow_remote_leave(ctx, &ordered)?;
        if code != DONE {
            return Ok(code);
        }
    }
    delete_remaining_node(cluster, node, &removal)?;

    println!("{name} is out of the cluster.");
    if removal != Removal::DeleteSilentNode {
        println!("To remove Muster and k3s from it, on {name}: muster uninstall");
    }
    conclude(ctx, cluster, revocation, &request)
}

/// Finishes a removal whose machine has been told to leave.
pub fn resume(ctx: &Invocation, cluster: &Cluster<'_>, ordered: &OrderedRemoval) -> anyhow::Result<u8> {
    let code = follow_remote_leave(ctx, ordered)?;
    if code != DONE {
        return Ok(code);
    }
    let name = &ordered.target.name;
    match cluster.runtime.block_on(cluster.api.node(name)) {
        Known::Yes(node) if node.uid == ordered.node_uid => {
            delete_remaining_node(cluster, &node, &Removal::DeleteNode)?;
        }
        Known::Yes(_) | Known::Absent => {}
        Known::Unknown(unread) => bail!("{unread}. To delete the Node, run this command again"),
    }

    println!("{name} is out of the cluster.");
    conclude(ctx, cluster, &Revocation::find(cluster, name, Some(&ordered.target)), &ordered.request)
}

fn conclude(
    ctx: &Invocation,
    cluster: &Cluster<'_>,
    revocation: &Revocation,
    request: &LeaveRequest,
) -> anyhow::Result<u8> {
    revocation.confirm(ctx, cluster);
    revocation.print_next_steps();
    ctx.print(&Receipt::new(request.id(), State::Done), String::new)?;
    Ok(DONE)
}

/// Tells the operator what will happen, before the confirmation.
fn announce(cluster: &Cluster<'_>, machine: Option<&StatusPeer>, node: &NodeInfo, removal: &Removal) {
    let name = &node.name;
    let at = machine.map(|peer| format!(" at {}", peer.address)).unwrap_or_default();
    match removal {
        Removal::Leave(_) => paragraph!(
            "{name}{at} is {}. Its pods move to other machines, k3s stops there, and its Node is deleted. {}",
            if node.is_server() { "a server" } else { "an agent" },
            describe_remaining_servers(&cluster.status, name)
        ),
        Removal::DeleteNode => paragraph!("{name}{at} has left the cluster. Its Node is deleted."),
        Removal::DeleteSilentNode => paragraph!("{name}{at} does not answer. Its Node is deleted."),
    }

    match cluster.runtime.block_on(cluster.api.local_volumes(node)) {
        Known::Yes(claims) if !claims.is_empty() => {
            paragraph!("These local volumes stay on {name}. Their pods cannot run elsewhere:");
            claims.iter().for_each(|claim| println!("  {claim}"));
        }
        Known::Yes(_) | Known::Absent => {}
        Known::Unknown(unread) => paragraph!("Muster {unread}. Any local volumes stay on {name}."),
    }
}

/// Deletes the Node unless it is gone already. A server that leaves deletes its own Node.
fn delete_remaining_node(cluster: &Cluster<'_>, node: &NodeInfo, removal: &Removal) -> anyhow::Result<()> {
    let Cluster { status, record, api, runtime } = cluster;
    let current_node = runtime.block_on(api.node(&node.name));
    if current_node.is_absent() {
        return Ok(());
    }

    let admitted = if *removal == Removal::DeleteSilentNode {
        // Check again, because the machine may have returned while the operator was asked to confirm.
        let current_node = required(current_node, "the Node is gone")?;
        let has_volumes = runtime.block_on(api.may_hold_volumes(&current_node));
        describe_node(status, &current_node, has_volumes).admit_deletion(record)
    } else {
        // The machine has left, so its Node is no longer in use.
        let evidence_of_use = None;
        admit_removal(record, evidence_of_use)
    };
    let admitted = admitted.map_err(|refusal| anyhow!("the Node was not deleted: {refusal}"))?;
    runtime.block_on(delete_node(api, node, admitted))
}

/// Removes a machine that has no Node. Revoking it is enough, because it leaves when it learns of that.
fn remove_without_node(
    ctx: &Invocation,
    cluster: &Cluster<'_>,
    revocation: &Revocation,
) -> anyhow::Result<u8> {
    revocation.record(cluster)?;
    conclude(ctx, cluster, revocation, &LeaveRequest::default())
}

/// `Admitted` proves that the safety checks passed. The UID protects a new Node of the same name.
async fn delete_node(api: &KubeApi<'_>, node: &NodeInfo, _: Admitted<to::DeleteNode>) -> anyhow::Result<()> {
    api.delete_node(&node.name, &node.uid).await?;
    Ok(())
}

/// Waits until the machine has left. Prints the receipt only on failure, because on success the caller still has to
/// delete the Node.
fn follow_remote_leave(ctx: &Invocation, ordered: &OrderedRemoval) -> anyhow::Result<u8> {
    let OrderedRemoval { request, target, .. } = ordered;
    let mut order = LeaveOrder::new(request);
    let expects_api_back = !ctx.remote.as_ref().is_some_and(|remote| remote.is_at(target.address));
    let follow = Follow { prints_receipt: false, expects_api_back, ..Follow::default() };

    let ticket = Ticket::Remove(Box::new(ordered.clone()));
    let answer = follow_with_ticket(ctx, follow, &ticket, &mut |status| order.read_remotely(status, target))?;
    if !answer.is_done() {
        ctx.print(&answer.receipt, String::new)?;
        paragraph!("{0} stays revoked. To take that back: muster remove {0} --cancel", target.name);
    }
    Ok(answer.code)
}

/// Tells the operator how many servers remain without the machine `name`, and whether an agent replaces it.
pub fn describe_remaining_servers(status: &Status, name: &str) -> String {
    let machines = status.machines();
    let servers = || machines.iter().filter(|peer| peer.role == Role::Server);
    let remaining = servers().filter(|server| server.live && server.name != name).count();
    if !servers().any(|server| server.name == name) {
        return "The servers stay as they are.".to_owned();
    }
    let uses_etcd = !status.k3s.voters.is_empty();
    let outlook = if remaining >= status.wanted.servers {
        ""
    } else if status.wanted.heals && status.wanted.spares > 0 {
        " An agent then becomes a server in its place."
    } else if remaining < 3 && uses_etcd {
        " No agent takes its place, so the API stops if one more server fails."
    } else {
        " No agent takes its place."
    };
    format!("{} will be left.{outlook}", counted(remaining, "running server"))
}

/// Decides whether the machine is told to leave or only its Node is deleted. Fails if the removal is refused.
fn plan(
    status: &Status,
    record: &Record,
    machine: Option<&StatusPeer>,
    node: &NodeInfo,
    has_volumes: bool,
) -> anyhow::Result<Removal> {
    removal::plan(status, machine, describe_node(status, node, has_volumes), &node.addresses, record)
        .map_err(anyhow::Error::msg)
}

fn describe_node<'a>(status: &Status, node: &'a NodeInfo, has_volumes: bool) -> NodeToRemove<'a> {
    let name = &node.name;
    let holds_volumes = has_volumes && !node.is_out_of_service();
    let is_voter = status.k3s.voters.contains_key(name);
    NodeToRemove { name, ready: &node.ready, is_voter, holds_volumes }
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::{cluster, peer};
    use muster_core::types::NodeReady;

    use super::*;

    fn node(number: u8, ready: NodeReady) -> NodeInfo {
        NodeInfo {
            name: format!("node{number}"),
            uid: "u".to_owned(),
            ready: Known::Yes(ready),
            addresses: vec![format!("10.0.0.{number}")],
            ..NodeInfo::default()
        }
    }

    fn plan(status: &Status, node: &NodeInfo) -> anyhow::Result<Removal> {
        super::plan(
            status,
            &Record::new("lab"),
            select_machine(&status.peers, &node.name).unwrap(),
            node,
            node.has_attached_volumes,
        )
    }

    #[test]
    fn of_two_machines_with_one_name_only_an_address_chooses() {
        let mut status = cluster();
        status.peers.push(StatusPeer { name: "node2".into(), ..peer("node9", "undecided") });
        let message = select_machine(&status.peers, "node2").unwrap_err();
        assert!(
            message.contains("muster remove 10.0.0.2    server")
                && message.contains("muster remove 10.0.0.9"),
            "{message}"
        );
        let by_address = |address| {
            let chosen = select_machine(&status.peers, address).unwrap();
            super::plan(&status, &Record::new("lab"), chosen, &node(2, NodeReady::Ready), false)
        };
        assert_eq!(by_address("10.0.0.2").unwrap(), Removal::Leave("node2".to_owned()));
        assert!(
            by_address("10.0.0.9").unwrap_err().to_string().contains("belongs to the machine at 10.0.0.2")
        );
    }

    #[test]
    fn the_question_says_what_is_left() {
        let mut status = cluster();
        assert_eq!(describe_remaining_servers(&status, "node4"), "The servers stay as they are.");
        assert!(
            describe_remaining_servers(&status, "node2")
                .starts_with("2 running servers will be left. An agent then")
        );
        status.wanted.spares = 0;
        assert!(
            describe_remaining_servers(&status, "node2").ends_with("the API stops if one more server fails.")
        );
    }

    fn unheard(number: u8) -> NodeInfo {
        node(number, NodeReady::Unheard("NodeStatusUnknown".into()))
    }

    fn all_silent() -> Status {
        let mut status = cluster();
        status.peers.iter_mut().for_each(|peer| peer.live = false);
        status
    }

    #[test]
    fn a_live_machine_leaves_by_itself() {
        let status = cluster();
        assert_eq!(plan(&status, &node(2, NodeReady::Ready)).unwrap(), Removal::Leave("node2".to_owned()));
    }

    #[test]
    fn the_node_of_a_silent_machine_stays_while_anything_depends_on_it() {
        let status = all_silent();
        assert_eq!(plan(&status, &unheard(4)).unwrap(), Removal::DeleteSilentNode);
        assert!(plan(&status, &node(4, NodeReady::Ready)).unwrap_err().to_string().contains("kubelet"));
        assert!(
            plan(&status, &NodeInfo { has_attached_volumes: true, ..unheard(4) })
                .unwrap_err()
                .to_string()
                .contains("has volumes")
        );
        assert!(plan(&status, &unheard(2)).unwrap_err().to_string().contains("is a server"));
    }

    #[test]
    fn the_node_of_a_machine_that_has_left_is_deleted_at_once() {
        let mut status = all_silent();
        status.peers[2].why = "left-cluster".to_owned();
        assert_eq!(plan(&status, &node(4, NodeReady::Ready)).unwrap(), Removal::DeleteNode);
    }
}
