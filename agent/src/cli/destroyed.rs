//! `muster recover --destroyed` in a cluster with a quorum: an operator declares machines destroyed, so that
//! their pods start elsewhere. The declaration is written on the Node, where the healer reads it.

use std::net::SocketAddr;

use anyhow::bail;

use super::args::RecoverArgs;
use super::{DONE, FAILED, local_k3s, runtime, state_dir, status};
use crate::config::Flags;
use crate::core::Known;
use crate::core::labels::DESTROYED;
use crate::edge::http::Http;
use crate::k3s::kube::{KubeApi, NodeInfo};
use crate::k3s::{K3sRole, Paths};
use crate::report::span;

/// Returns `None` if this machine reaches no API with a quorum.
pub(super) fn say(flags: &Flags, args: &RecoverArgs) -> anyhow::Result<Option<u8>> {
    runtime()?.block_on(says(flags, args))
}

async fn says(flags: &Flags, args: &RecoverArgs) -> anyhow::Result<Option<u8>> {
    let (data_dir, loopback) = local_k3s(flags);
    let (http, paths) = (Http::new(), Paths::new(&data_dir, &state_dir(flags)));
    let at = SocketAddr::new(loopback, 6443);
    let Known::Yes(api) = KubeApi::local(&http, K3sRole::Server, &paths, at) else { return Ok(None) };
    if api.ready().await != Known::Yes(true) {
        return Ok(None);
    }
    let peers = status::read(flags).map(|status| status.peers).unwrap_or_default();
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
        if let Some(cause) = lives(&node, live) {
            bail!(
                "{name} is there: {cause}. Nothing was changed. To take it out of the cluster, on {name}: muster leave --yes"
            );
        }
        let silent =
            peers.iter().filter(|peer| peer.name == *name).filter_map(|peer| peer.silent_seconds).min();
        let silent = silent.map_or_else(String::new, |seconds| format!(" for {}", span(seconds)));
        println!("{name} has not answered{silent}.");
        nodes.push(node);
    }
    println!(
        "Its pods are deleted and its volumes freed, so that its programs start on other machines. A server is replaced at once."
    );
    println!(
        "Danger: if it still runs, cut off from the others, two programs write to one volume and damage its data."
    );
    if !args.yes {
        println!("\nNothing was done. If it is destroyed, or switched off for good: add --yes.");
        return Ok(Some(FAILED));
    }
    for node in &nodes {
        let word = serde_json::json!({ "metadata": { "labels": { DESTROYED: "true" } } });
        api.merge_node(&node.name, word, Some(&node.uid)).await?;
    }
    println!("\nA server carries it out within a minute. To follow it: k3s kubectl get pods -A -o wide");
    Ok(Some(DONE))
}

/// The evidence that a machine is not destroyed. Kubernetes takes up to a minute to notice a silent one.
fn lives(node: &NodeInfo, live: bool) -> Option<&'static str> {
    use crate::core::NodeReady::Unheard;
    match &node.ready {
        _ if live => Some("its Muster answers"),
        Known::Yes(Unheard(_)) => None,
        _ => Some("its kubelet still reports to Kubernetes, or did so less than a minute ago"),
    }
}
