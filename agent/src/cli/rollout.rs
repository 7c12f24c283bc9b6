//! Shared code of the commands that change the whole cluster from one server.

use std::time::Duration;

use anyhow::{Context, anyhow};
use muster_client::cli::cluster::Cluster;
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::order::{Follow, follow_order};
use muster_client::cli::status::current;
use muster_client::cli::{record, runtime};
use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::decide::heal::quorum;
use muster_core::gossip::Role;
use muster_core::ledger::Record;
use muster_core::order::check::machines::refuse_old;
use muster_core::order::check::{admit_by_status, own};
use muster_core::order::rollout::{Rotation, read_rotation};
use muster_core::status::{Status, StatusPeer};
use muster_core::types::ClusterId;
use muster_sys::edge::http::Http;

use super::backup;
use super::recover::destroyed::ready_api;

pub(super) struct ServingServer<'a> {
    ctx: &'a Invocation,
    pub(super) settings: Settings,
    pub(super) record: Record,
    pub(super) status: Status,
    pub(super) cluster: ClusterId,
}

impl<'a> ServingServer<'a> {
    /// Refuses the command anywhere else.
    pub(super) fn here(ctx: &'a Invocation, command: &str) -> anyhow::Result<Self> {
        require_root(&format!("{command} changes the cluster"))?;
        let settings = ctx.settings()?;
        let (record, status) = (record(&settings.state_dir)?, ctx.status()?);
        let cluster = own::serving_server(&record, current(&status)).map_err(anyhow::Error::msg)?.clone();
        Ok(Self { ctx, settings, record, status, cluster })
    }

    pub(super) fn reach_cluster(self, http: &Http) -> anyhow::Result<Cluster<'_>> {
        let runtime = runtime()?;
        let api = runtime
            .block_on(ready_api(self.ctx, http))
            .context("the API of this server takes no requests. Nothing was changed. See: muster why")?;
        Ok(Cluster { status: self.status, record: self.record, api, runtime })
    }

    pub(super) fn restart_stops_api(&self) -> bool {
        let others = self.status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
        quorum::restart_stops_api(others.count() + 1)
    }

    /// Asks for `--yes` where a restart of k3s takes the API down.
    pub(super) fn may_restart(&self, yes: bool, command: &str) -> bool {
        let may = yes || !self.restart_stops_api();
        if !may {
            paragraph!(
                "With fewer than three running servers, the API is down for some seconds while k3s restarts. Pods keep running."
            );
            println!("Nothing was changed. To begin: {command} --yes");
        }
        may
    }

    pub(super) fn back_up(&self) -> anyhow::Result<()> {
        match backup::outside(&self.settings) {
            None => println!("Backup {} is made and checked.", backup::taken(self.ctx, &self.settings)?.id),
            Some(_) => println!("The cluster is in an external database: Muster has made no backup of it."),
        }
        Ok(())
    }

    /// Follows a part of `muster token rotate`, whose output is the token. Returns false on timeout.
    pub(super) fn follow(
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

/// Passes on the agent's refusal of a request.
pub(super) fn ask_agent(status: &Status, operation: Operation) -> anyhow::Result<()> {
    admit_by_status(operation, status)
        .map_err(|why| anyhow!("{}. Nothing was changed. Next: {}", why.detail, why.next))
}

/// Refuses a change for which one of the machines that `matter` is too old.
pub(super) fn refuse_old_machines(
    status: &Status,
    cannot: &str,
    matter: impl Fn(&StatusPeer) -> bool,
) -> anyhow::Result<()> {
    let machines = status.machines().into_iter().filter(matter);
    refuse_old(&Vec::from_iter(machines), cannot).map_err(anyhow::Error::msg)
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::cluster;

    use super::*;

    fn refusal(status: &Status) -> Option<String> {
        refuse_old_machines(status, "do it", |_| true).err().map(|error| error.to_string())
    }

    #[test]
    fn old_machines_that_answer_are_named() {
        let mut status = cluster();
        assert_eq!(refusal(&status), None);
        status.peers.iter_mut().for_each(|peer| peer.version = Some("0.1.0".to_owned()));
        status.peers[1].live = false;
        assert!(
            refusal(&status)
                .unwrap()
                .starts_with("node2, node4 run Muster 0.1.0, which cannot do it. Nothing")
        );
    }

    #[test]
    fn the_status_of_an_old_service_is_enough() {
        let status: Status =
            serde_json::from_str(include_str!("../../testdata/released/cc5b38d/status.json")).unwrap();
        let text = refusal(&status).unwrap();
        assert!(
            text.starts_with(&format!("{} runs Muster 0.1.0", status.node.name)) && text.contains("So may"),
            "{text}"
        );
    }

    #[test]
    fn an_unknown_version_alone_refuses_nothing() {
        let mut status = cluster();
        status.peers[0].version = None;
        assert_eq!(refusal(&status), None);
    }

    #[test]
    fn a_status_without_refusals_does_not_admit_every_request() {
        let mut status = muster_core::status::stuck("lab", "node1", Vec::new(), 0);
        let admits = |status: &Status| {
            [Operation::UpgradeMuster, Operation::Recover, Operation::RotateKey]
                .map(|one| ask_agent(status, one).is_ok())
        };
        assert_eq!(admits(&status), [true, true, false], "the keys are unknown");
        let claim = muster_core::types::AdoptionClaim {
            order: 0,
            watched: true,
            switching: false,
            obstacle: None,
            failed: false,
        };
        let own = status.machines().remove(0);
        status.peers.push(StatusPeer {
            live: true,
            role: Role::Server,
            adoption: Some(Box::new(claim)),
            ..own
        });
        assert_eq!(admits(&status), [false; 3]);
    }
}
