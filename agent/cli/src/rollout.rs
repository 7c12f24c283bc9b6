//! Shared code of the commands that change the whole cluster from one server.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, anyhow};
use muster_client::cli::cluster::Cluster;
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::order::{Follow, follow_order};
use muster_client::cli::status::current;
use muster_client::cli::{read_ledger_in, runtime};
use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::decide::heal::quorum;
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_core::order::check::{admit_by_status, own};
use muster_core::order::rollout::{Rotation, read_rotation};
use muster_core::status::Status;
use muster_core::types::ClusterId;
use muster_kube::KubeApi;
use muster_sys::edge::http::Http;

use super::backup;
use super::local_k3s::LocalK3s;
use super::recover::destroyed::ready_api;

/// This machine, verified to be a ready server of its cluster.
pub(super) struct ServingServer<'a> {
    ctx: &'a Invocation,
    pub(super) settings: Settings,
    pub(super) record: Record,
    pub(super) status: Status,
    pub(super) cluster: ClusterId,
}

impl<'a> ServingServer<'a> {
    /// Reads this machine's state. Fails unless the command runs as root on a ready server.
    pub(super) fn here(ctx: &'a Invocation, command: &str) -> anyhow::Result<Self> {
        require_root(&format!("{command} changes the cluster"))?;
        let settings = ctx.settings()?;
        let record = read_ledger_in(&settings.state_dir)?;
        let status = ctx.status()?;
        let cluster =
            own::check_serving_server(&record, current(&status)).map_err(anyhow::Error::msg)?.clone();
        Ok(Self { ctx, settings, record, status, cluster })
    }

    /// Like `here`, for a command that has given its order already, and so has nothing left to refuse.
    pub(super) fn after_order(ctx: &'a Invocation) -> anyhow::Result<Self> {
        let settings = ctx.settings()?;
        let record = read_ledger_in(&settings.state_dir)?;
        let status = ctx.status()?;
        let cluster =
            status.certificate.as_ref().context("this machine knows no cluster")?.cluster_id.clone();
        Ok(Self { ctx, settings, record, status, cluster })
    }

    /// Like `reach_cluster`, whether or not the API takes requests just now.
    pub(super) fn into_cluster(self, http: &Http) -> anyhow::Result<Cluster<'_>> {
        let (paths, loopback) = self.ctx.local_k3s();
        let api = KubeApi::local(http, K3sRole::Server, &paths, SocketAddr::new(loopback, 6443))
            .required("this machine is no longer a server. On a server, see: muster status")?;
        Ok(Cluster { status: self.status, record: self.record, api, runtime: runtime()? })
    }

    pub(super) fn reach_cluster(self, http: &Http) -> anyhow::Result<Cluster<'_>> {
        let runtime = runtime()?;
        let api = runtime
            .block_on(ready_api(self.ctx, http))
            .context("the API of this server takes no requests. Nothing was changed. See: muster why")?;
        Ok(Cluster { status: self.status, record: self.record, api, runtime })
    }

    /// Whether there are so few live servers that restarting k3s on one interrupts the API.
    pub(super) fn restart_stops_api(&self) -> bool {
        let others = self.status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
        quorum::restart_stops_api(others.count() + 1)
    }

    /// Whether the restarts may begin. If they take the API down, that needs `--yes`, and a hint is printed.
    pub(super) fn may_restart(&self, yes: bool, command: &str) -> bool {
        if yes || !self.restart_stops_api() {
            return true;
        }
        paragraph!(
            "With fewer than three running servers, the API is down for some seconds while k3s restarts. Pods keep running."
        );
        println!("Nothing was changed. To begin: {command} --yes");
        false
    }

    /// Takes a backup, unless the cluster is in an external database.
    pub(super) fn back_up(&self) -> anyhow::Result<()> {
        if backup::refusal_if_external(&self.settings).is_some() {
            println!("The cluster is in an external database: Muster has made no backup of it.");
        } else {
            let header = backup::make_manual_backup(self.ctx, &self.settings)?;
            println!("Backup {} is made and checked.", header.id);
        }
        Ok(())
    }

    /// Waits for one phase of `muster token rotate`. Returns false if it has not finished. No receipt is printed,
    /// because that command's output is the token.
    pub(super) fn follow_rotation(
        &self,
        rotation: Rotation,
        timeout: Duration,
        is_over: impl Fn() -> bool,
    ) -> anyhow::Result<bool> {
        let follow = Follow { timeout: Some(timeout), prints_receipt: false, ..Follow::default() };
        let answer =
            follow_order(self.ctx, follow, &mut |status| read_rotation(status, rotation, is_over()))?;
        Ok(answer.is_done())
    }
}

/// Fails if, judging by its status, Muster's service would not allow this operation now.
pub(super) fn require_admission(status: &Status, operation: Operation) -> anyhow::Result<()> {
    admit_by_status(operation, status)
        .map_err(|why| anyhow!("{}. Nothing was changed. Next: {}", why.detail, why.next))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use muster_core::status::StatusObjections;
    use muster_core::status::testing::cluster;

    use super::*;

    #[test]
    fn only_a_supported_service_that_has_checked_the_request_admits_it() {
        let refusal = |version: &str, refusals| {
            let against = Some(StatusObjections { annulment: Default::default(), recovery: None, refusals });
            let status = Status { version: version.to_owned(), against, ..cluster() };
            require_admission(&status, Operation::UpgradeMuster).err().map(|error| error.to_string())
        };

        assert_eq!(refusal("0.8.0", Some(BTreeMap::new())), None);
        assert!(refusal("0.7.0", Some(BTreeMap::new())).unwrap().contains("to Muster 0.8.0 first"));
        assert!(refusal("0.9.0", None).unwrap().contains("muster why"));
    }
}
