//! The part of `muster remove` that revokes a machine's identity (its node ID), or lets it return. Revocations are
//! recorded in the ConfigMap `muster-removed`, and the servers refuse the machines listed there.

use std::time::Duration;

use anyhow::{Context, bail};
use muster_core::identity::WorkerMark;
use muster_core::identity::removals::Removals;
use muster_core::status::{Status, StatusPeer};
use muster_core::types::NodeId;
use muster_kube::{KubeError, NodeInfo};
use muster_sys::edge::clock;

use crate::cli::cluster::Cluster;
use crate::cli::{DONE, Invocation};

/// How long to wait for the servers to confirm. They read the ConfigMap every 5 s, and report it only afterwards.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_ATTEMPTS: usize = 5;

const REMAINING_ACCESS_WARNING: &str = "
It still has its token, and could join with that under a new identity. It may have copied:
  the Secrets of its pods, and the credentials of your registries;
  unless it had only the worker token, also the backups, and with them every Secret and the
  keys of k3s's CAs. See docs/security.md#a-removed-machine
Unless you erase its disk, run this next, on a server: muster token rotate > new-token";

pub struct Revocation {
    name: String,
    /// Empty if Muster does not know the machine.
    identities: Vec<NodeId>,
}

impl Revocation {
    /// Finds the machine's identities in the status, or else in this server's ledger, which also
    /// has machines that have been off since Muster started.
    pub fn find(cluster: &Cluster<'_>, name: &str, machine: Option<&StatusPeer>) -> Self {
        let identities = match machine {
            Some(machine) => Vec::from_iter(machine.id.parse().ok()),
            None => {
                let named = cluster.record.peers.iter().filter(|(_, peer)| peer.name == name);
                named.map(|(id, _)| id.clone()).collect()
            }
        };
        Self { name: name.to_owned(), identities }
    }

    /// Takes a worker's identity from its Node, if no server has heard the worker since Muster started.
    pub fn or_worker_of(mut self, node: &NodeInfo) -> Self {
        if self.identities.is_empty() {
            self.identities.extend(WorkerMark::find(&node.annotations).map(|mark| mark.identity));
        }
        self
    }

    pub fn is_possible(&self) -> bool {
        !self.identities.is_empty()
    }

    /// Records the revocation. Call this before telling the machine to leave, so that it holds even if the machine
    /// disobeys.
    pub fn record(&self, cluster: &Cluster<'_>) -> anyhow::Result<()> {
        let is_removed = true;
        let revoke = |removals: &mut Removals| {
            for id in &self.identities {
                removals.set(id.clone(), &self.name, is_removed, clock::wall_seconds());
            }
        };
        update_removals(cluster, revoke)
            .context("the removal was not recorded, and the machine was not told to leave")
    }

    /// Waits until the live servers refuse the machine, so that a token rotation can follow at once. Prints the
    /// result.
    pub fn confirm(&self, ctx: &Invocation, cluster: &Cluster<'_>) {
        let name = &self.name;
        let is_refused = |status: &Status| self.identities.iter().all(|id| status.removed.contains(id));
        if !self.is_possible() {
            paragraph!(
                "{name} is not revoked, because its identity is not known here. If it starts again, it joins again."
            );
            if ctx.remote.is_some() {
                paragraph!("A server may remember it. Run this there, too: muster remove {name}");
            }
        } else if matches!(cluster.runtime.block_on(cluster.api.is_policy_installed()), Ok(false)) {
            paragraph!(
                "{name} is not revoked, because Muster's admission policy is not in force. Run this again once it is. \
                 See: muster health --all"
            );
        } else if wait_for_status(ctx, cluster, is_refused) {
            paragraph!("{name} is revoked: it gets no new token, backup, setting or file.");
        } else {
            paragraph!(
                "The removal is recorded, but not every server has confirmed it. See: muster health --all"
            );
        }
    }

    pub fn print_next_steps(&self) {
        println!("{REMAINING_ACCESS_WARNING}");
        if self.is_possible() {
            println!("To let it return instead: muster remove {} --cancel", self.name);
        }
    }
}

/// `muster remove NAME --cancel`.
pub fn cancel(
    ctx: &Invocation,
    cluster: &Cluster<'_>,
    name: &str,
    machine: Option<&StatusPeer>,
) -> anyhow::Result<u8> {
    let removals = cluster.runtime.block_on(cluster.api.read_removals())?.removals;
    // Names are reused, so match the ID too: an earlier machine of this name must stay revoked.
    let is_this_machine =
        |id: &NodeId| removals.0[id].name == name && machine.is_none_or(|machine| id.as_str() == machine.id);
    let Some(id) = removals.list_removed().into_iter().find(|id| is_this_machine(id)) else {
        bail!("{name} is not revoked. Nothing was changed")
    };

    let is_removed = false;
    update_removals(cluster, |removals| removals.set(id.clone(), name, is_removed, clock::wall_seconds()))?;
    wait_for_status(ctx, cluster, |status| !status.removed.contains(id));
    paragraph!("{name} may return. On {name}: muster leave --cancel");
    paragraph!("If the token was rotated meanwhile, first write the current one into its token file.");
    Ok(DONE)
}

/// Applies a change to the ConfigMap, and retries on a write conflict.
fn update_removals(cluster: &Cluster<'_>, change: impl Fn(&mut Removals)) -> anyhow::Result<()> {
    let Cluster { api, runtime, .. } = cluster;
    for _ in 0..MAX_ATTEMPTS {
        let stored = runtime.block_on(api.read_removals())?;
        let mut wanted = stored.removals.clone();
        change(&mut wanted);
        if wanted == stored.removals {
            return Ok(());
        }

        match runtime.block_on(api.write_removals(&stored, &wanted)) {
            Err(KubeError::Status { status: 409, .. }) => {}
            result => return Ok(result?),
        }
    }
    bail!("the ConfigMap kube-system/muster-removed keeps changing. Run this command again")
}

/// Polls the status until it meets `condition`. Returns `false` on timeout.
fn wait_for_status(ctx: &Invocation, cluster: &Cluster<'_>, condition: impl Fn(&Status) -> bool) -> bool {
    let deadline = clock::now() + CONFIRMATION_TIMEOUT;
    while !ctx.status().is_ok_and(|status| condition(&status)) {
        if clock::now() >= deadline {
            return false;
        }
        cluster.runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
    }
    true
}
