//! Whether a restore may take the place of the cluster that this machine has, such as one created by mistake.

use std::net::SocketAddr;

use anyhow::{bail, ensure};
use muster_client::cli::context::Invocation;
use muster_client::cli::runtime;
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_core::status::Status;
use muster_core::types::SUPERVISOR_PORT;
use muster_kube::KubeApi;
use muster_kube::counts::Kind;
use muster_sys::edge::http::Http;

use crate::local_k3s::LocalK3s;

/// The usual places for users' objects: a name, the kind, its namespace, and how many objects a new cluster has there.
const INITIAL_OBJECT_COUNTS: [(&str, Kind, Option<&str>, usize); 6] = [
    ("namespaces", Kind::Namespaces, None, 4),
    ("volumes", Kind::Volumes, None, 0),
    ("pods", Kind::Pods, Some("default"), 0),
    ("Deployments", Kind::Deployments, Some("default"), 0),
    ("Secrets", Kind::Secrets, Some("default"), 0),
    ("ConfigMaps", Kind::ConfigMaps, Some("default"), 1),
];

/// Fails if another server of the present cluster is live, or if that cluster may be in use. The flag
/// `give_up_cluster` overrides only the second check.
pub(super) fn check(
    ctx: &Invocation,
    record: &Record,
    status: &Status,
    give_up_cluster: bool,
) -> anyhow::Result<()> {
    let servers = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
    let servers: Vec<&str> = servers.map(|peer| peer.name.as_str()).collect();
    ensure!(
        servers.is_empty(),
        "the backup is of another cluster, and this machine's cluster also runs on {}. Only if nobody needs it, \
         run muster uninstall --give-up-cluster there, and then this command with --give-up-cluster",
        servers.join(", ")
    );

    // A cluster that has never been ready cannot be in use.
    if record.served
        && !give_up_cluster
        && let Err(cause) = runtime()?.block_on(check_emptiness(ctx))
    {
        bail!(
            "the backup is of another cluster, and this machine's cluster may be in use: {cause:#}. Only if nobody \
             needs it, add --give-up-cluster"
        );
    }
    Ok(())
}

async fn check_emptiness(ctx: &Invocation) -> anyhow::Result<()> {
    let (paths, loopback) = ctx.local_k3s();
    let http = Http::new();
    let api = KubeApi::local(&http, K3sRole::Server, &paths, SocketAddr::new(loopback, SUPERVISOR_PORT));
    let api = api.required("this machine is not its server")?;

    for (name, kind, namespace, initial_count) in INITIAL_OBJECT_COUNTS {
        let count = api.count(kind, namespace).await.required("its API does not answer")?;
        ensure!(count <= initial_count, "somebody has added {name}");
    }
    Ok(())
}
