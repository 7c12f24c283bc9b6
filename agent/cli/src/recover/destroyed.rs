//! `muster recover --destroyed` in a cluster with a quorum: an operator declares machines destroyed, so that their
//! pods start elsewhere. The command only labels the Nodes. The server that repairs the cluster acts on the label.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Follow, Wait, follow_with_ticket};
use muster_client::cli::{FAILED, runtime};
use muster_core::k3s::K3sRole;
use muster_core::order::check::removal::sign_of_life;
use muster_core::order::recover::read_destroyed;
use muster_core::types::labels::DESTROYED;
use muster_core::types::{Known, format_duration};
use muster_kube::KubeApi;
use muster_sys::edge::http::Http;
use tokio::runtime::Runtime;

use super::RecoverArgs;
use crate::local_k3s::LocalK3s;

/// Declares the machines destroyed, and returns the exit code. `None` if no API with a quorum answers here.
pub(super) fn free_pods(ctx: &Invocation, args: &RecoverArgs) -> anyhow::Result<Option<u8>> {
    let (http, runtime) = (Http::new(), runtime()?);
    let Some(api) = runtime.block_on(ready_api(ctx, &http)) else { return Ok(None) };
    if !runtime.block_on(label_as_destroyed(ctx, args, &api))? {
        return Ok(Some(FAILED));
    }
    follow(ctx, &runtime, &api, &args.destroyed, args.wait).map(Some)
}

/// Waits until the pods of the machines that were declared destroyed are freed.
pub(crate) fn follow(
    ctx: &Invocation,
    runtime: &Runtime,
    api: &KubeApi<'_>,
    names: &[String],
    wait: Wait,
) -> anyhow::Result<u8> {
    let are_pods_freed = |name: &str| match runtime.block_on(api.node(name)) {
        Known::Yes(node) => node.is_out_of_service(),
        Known::Absent => true,
        Known::Unknown(_) => false,
    };
    let follow = Follow { wait, ..Follow::default() };
    let ticket = Ticket::Destroyed(names.to_vec());
    let answer = follow_with_ticket(ctx, follow, &ticket, &mut |status| {
        read_destroyed(status, names, are_pods_freed)
    })?;
    Ok(answer.conclude(
        "Done. Kubernetes starts the pods on other machines.",
        "\nA server carries it out within a minute, unless a machine still answers at that address.\n\
         To see whether it did: muster status",
    ))
}

/// The API of this server, if it takes requests.
pub(crate) async fn ready_api<'a>(ctx: &Invocation, http: &'a Http) -> Option<KubeApi<'a>> {
    let (paths, loopback) = ctx.local_k3s();
    let address = SocketAddr::new(loopback, 6443);
    let Known::Yes(api) = KubeApi::local(http, K3sRole::Server, &paths, address) else { return None };
    (api.ready().await == Known::Yes(true)).then_some(api)
}

/// Labels the Nodes as destroyed, unless one shows a sign of life. Returns false if `--yes` is missing.
async fn label_as_destroyed(ctx: &Invocation, args: &RecoverArgs, api: &KubeApi<'_>) -> anyhow::Result<bool> {
    let peers = ctx.status().context("it is unknown which machines answer. Nothing was changed")?.peers;
    let mut nodes = Vec::new();
    for name in &args.destroyed {
        let live = peers.iter().any(|peer| peer.live && peer.name == *name);
        let node = match api.node(name).await {
            Known::Yes(node) => node,
            Known::Absent => {
                bail!("There is no Node {name}. Nothing was changed. To see their names: muster status")
            }
            Known::Unknown(unread) => bail!("{unread}. Nothing was changed"),
        };
        if let Some(cause) = sign_of_life(&node.ready, live) {
            bail!(
                "{name} is still running: {cause}. Nothing was changed. To take it out of the cluster: muster remove {name}"
            );
        }
        let silent =
            peers.iter().filter(|peer| peer.name == *name).filter_map(|peer| peer.silent_seconds).min();
        let silent = silent.map_or_else(String::new, |seconds| format!(" for {}", format_duration(seconds)));
        println!("{name} has not answered{silent}.");
        nodes.push(node);
    }
    paragraph!(
        "Its pods are deleted and its volumes freed, so that the pods start on other machines. A server is replaced at once."
    );
    paragraph!(
        "Danger: if it is only cut off from the others and still running, two pods will write to one volume and corrupt its data."
    );
    if !args.yes {
        println!("\nNothing was done. If it is destroyed, or powered off for good: add --yes.");
        return Ok(false);
    }
    for node in &nodes {
        // The servers discard a label that is written before the admission policy protects the Node from forgery.
        api.await_protection(&node.name).await?;
        let label = serde_json::json!({ "metadata": { "labels": { DESTROYED: "true" } } });
        api.merge_node(&node.name, label, Some(&node.uid)).await?;
    }
    Ok(true)
}
