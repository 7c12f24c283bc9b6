//! `muster rebind`: binds a persistent volume claim to a copy of its local volume's data on this machine.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use muster_client::cli::context::{Invocation, exit_unconfirmed, require_root};
use muster_client::cli::remote::{Remote, Target};
use muster_client::cli::status::is_status_stale;
use muster_client::cli::{DONE, runtime};
use muster_core::gossip::Role;
use muster_core::status::Status;
use muster_core::types::brief;
use muster_kube::local_volumes::recreate::Rebind;
use muster_kube::{KubeApi, NodeInfo};
use muster_policies::stale_copies::is_provisioned;
use muster_requests::local_volumes::rebind::{rebind as move_claim, refuse_writers};
use muster_sys::edge::fs;
use muster_sys::edge::http::Http;

use super::recover::destroyed::ready_api;

#[derive(clap::Args)]
pub(super) struct RebindArgs {
    /// The PersistentVolumeClaim, as NAMESPACE/NAME.
    #[arg(value_name = "CLAIM", value_parser = parse_claim)]
    claim: ClaimName,
    /// An administrator's kubeconfig. An agent needs it, because it may not change volumes.
    #[arg(long, value_name = "FILE")]
    pub(super) kubeconfig: Option<PathBuf>,
    /// Carry it out. Without --yes, the command only shows what it would do.
    #[arg(long)]
    yes: bool,
}

#[derive(Clone)]
struct ClaimName {
    namespace: String,
    name: String,
}

fn parse_claim(text: &str) -> Result<ClaimName, &'static str> {
    let is_name = |part: &str| {
        part.starts_with(|first: char| first.is_ascii_alphanumeric())
            && part.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
    };
    match text.split_once('/') {
        Some((namespace, name)) if is_name(namespace) && is_name(name) => {
            Ok(ClaimName { namespace: namespace.to_owned(), name: name.to_owned() })
        }
        _ => Err("write the claim as NAMESPACE/NAME, such as shop/data"),
    }
}

pub(super) fn rebind(ctx: &Invocation, args: &RebindArgs) -> anyhow::Result<u8> {
    require_root("muster rebind looks for the volume's directory on this machine")?;
    let (http, runtime) = (Http::new(), runtime()?);
    let status = ctx.status()?;
    // An agent does not see every machine in gossip, so with a kubeconfig the live members come from a server.
    let (api, live_members) = match &args.kubeconfig {
        Some(file) => {
            let remote = Remote::open(&Target::of_file(file.clone()))?;
            (remote.api(&http), list_live_members(&remote.read_status_for_order()?))
        }
        None => {
            ensure!(
                !is_status_stale(&status),
                "Muster has stopped here, or hangs: restart its service. Nothing was changed"
            );
            let api = runtime.block_on(ready_api(ctx, &http)).context(
                "this machine is not a server that is ready. Nothing was changed. Add --kubeconfig FILE, with the \
                 output of muster kubeconfig on a server",
            )?;
            (api, list_live_members(&status))
        }
    };

    let checked = runtime.block_on(check(&api, &args.claim, &status.node.name, &live_members));
    let (plan, target) = checked.map_err(|cause| anyhow!("{cause:#}. Nothing was changed"))?;
    describe(&args.claim, &plan, &target);
    if !args.yes {
        return Ok(exit_unconfirmed());
    }

    runtime.block_on(move_claim(&api, &plan, &target, &live_members)).map_err(|cause| {
        anyhow!("{cause:#}. No data was deleted, but the claim may have no volume until you run this command again")
    })?;
    paragraph!("\nDone: the claim is bound to {}. If you have stopped its pod, start it again.", target.name);
    if plan.old_node != target.name {
        paragraph!(
            "Run muster backup now on a server, and delete the old copy on {} when you have checked the data.",
            plan.old_node
        );
    }
    Ok(DONE)
}

/// The machines that may still run pods. A machine without a role has left the cluster, and has stopped its pods.
fn list_live_members(status: &Status) -> Vec<String> {
    let members = status.peers.iter().filter(|peer| peer.live && peer.role != Role::Undecided);
    members.map(|peer| peer.name.clone()).chain([status.node.name.clone()]).collect()
}

/// Plans the rebind to the Node `node_name`, and checks that the data is present and that no pod may still write it.
async fn check(
    api: &KubeApi<'_>,
    claim: &ClaimName,
    node_name: &str,
    live_members: &[String],
) -> anyhow::Result<(Rebind, NodeInfo)> {
    let plan = api.plan_rebind(&claim.namespace, &claim.name).await?;
    let target = api.node(node_name).await.into_result()?;
    let target = target.with_context(|| format!("this machine, {node_name}, has no Node in the cluster"))?;

    require_data(Path::new(&plan.directory))?;
    refuse_writers(api, &plan, node_name, live_members).await?;
    Ok((plan, target))
}

/// Fails if the directory is missing or empty, because an empty one is usually a mount point without its disk.
fn require_data(directory: &Path) -> anyhow::Result<()> {
    let shown = brief(&directory.to_string_lossy());
    let names = fs::known_names(directory).into_result()?;
    let names = names
        .with_context(|| format!("{shown} is missing on this machine. Copy the volume's data there first"))?;
    ensure!(!names.is_empty(), "{shown} is empty on this machine. Copy the volume's data there first");
    Ok(())
}

fn describe(ClaimName { namespace, name }: &ClaimName, plan: &Rebind, target: &NodeInfo) {
    paragraph!("The claim {namespace}/{name} will use this directory on {}:", target.name);
    println!("  {}", brief(&plan.directory));
    paragraph!("Muster replaces its PersistentVolume, and restarts the pods that wait for it.");
    if plan.old_node != target.name {
        paragraph!(
            "The directory on {} is not deleted, but whatever was written there after your copy stays behind.",
            plan.old_node
        );
        if is_provisioned(&plan.directory) {
            paragraph!(
                "On a local disk, it gets the suffix .moved-TIME, so that no restore starts a pod on it."
            );
        }
    }
    if !target.taints.is_empty() {
        let keys = Vec::from_iter(target.taints.iter().map(|taint| taint.key.as_str()));
        paragraph!("The pod must tolerate this node's taints: {}.", keys.join(", "));
    }
}

#[cfg(test)]
mod tests;
