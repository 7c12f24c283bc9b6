//! What the commands share that change the whole cluster from one server.

use std::time::Duration;

use anyhow::{Context, bail};

use super::{backup, record, runtime, settings, status};
use crate::config::{Flags, Settings};
use crate::core::{ClusterId, Phase, Rule};
use crate::edge::clock;
use crate::gossip::Role;
use crate::ledger::{Data, Record};
use crate::report::Status;

const POLL: Duration = Duration::from_millis(250);

pub(super) struct ServingServer<'a> {
    flags: &'a Flags,
    pub(super) settings: Settings,
    pub(super) record: Record,
    pub(super) status: Status,
    pub(super) cluster: ClusterId,
}

impl<'a> ServingServer<'a> {
    /// Refuses the command anywhere else.
    pub(super) fn here(flags: &'a Flags, command: &str) -> anyhow::Result<Self> {
        if !nix::unistd::geteuid().is_root() {
            bail!("{command} changes the cluster. Run it as root");
        }
        let settings = settings(flags)?.settings;
        let (record, status) = (record(&settings.state_dir)?, status::read(flags)?);
        let cluster = match &record.data {
            Data::Member { role: Role::Server, cluster } if status.phase == Phase::Serving => {
                Some(cluster.clone())
            }
            _ => None,
        };
        let cluster = cluster.context(
            "this machine is not a healthy server. Nothing was changed. To find one: muster status",
        )?;
        Ok(Self { flags, settings, record, status, cluster })
    }

    pub(super) fn restart_stops_api(&self) -> bool {
        self.status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server).count() < 2
    }

    /// Asks for `--yes` where a restart of k3s takes the API down.
    pub(super) fn may_restart(&self, yes: bool, command: &str) -> bool {
        let may = yes || !self.restart_stops_api();
        if !may {
            println!(
                "With fewer than three servers, the API is down for some seconds while k3s restarts. Pods keep running."
            );
            println!("Nothing was changed. To begin: {command} --yes");
        }
        may
    }

    pub(super) fn back_up(&self) -> anyhow::Result<()> {
        match backup::outside(&self.settings) {
            None => println!("Backup {} is made and checked.", backup::taken(self.flags, &self.settings)?.id),
            Some(_) => println!("The cluster is in an external database: Muster has made no backup of it."),
        }
        Ok(())
    }

    /// Prints what the agent reports under a rule until the change is over. False when the patience ends first.
    pub(super) fn follow(
        &self,
        rule: Rule,
        patience: Duration,
        is_over: impl Fn() -> bool,
    ) -> anyhow::Result<bool> {
        let (until, runtime) = (clock::since_boot() + patience, runtime()?);
        let (mut detail, mut next) = (String::new(), String::new());
        while !is_over() {
            if clock::since_boot() >= until {
                return Ok(false);
            }
            runtime.block_on(async { tokio::time::sleep(POLL).await });
            let Ok(status) = status::read(self.flags) else { continue };
            let blocks = status.why.first().filter(|_| status.phase != Phase::Serving);
            let own = status.why.iter().chain(&status.host).find(|why| why.rule == rule);
            if let Some(why) = own.filter(|why| why.detail != detail) {
                detail = why.detail.to_string();
                eprintln!("{detail}");
            }
            let line = own.map(|why| why.next.to_string());
            let line = line.or_else(|| blocks.map(|why| format!("this server reports {}", why.rule)));
            if let Some(line) = line.filter(|line| *line != next) {
                eprintln!("  {line}");
                next = line;
            }
        }
        Ok(true)
    }
}
