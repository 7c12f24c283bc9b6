//! `--server ADDRESS --token-file FILE`: reads the status from one machine's Muster, without the API.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow};
use muster_config::Flags;
use muster_core::status::Status;
use muster_core::status::console::{describe_reason, open_reasons};
use muster_core::types::Secret;
use tokio::task::JoinSet;

use crate::access::status::{MachineAddress, StatusError, fetch_status};
use crate::cli::{Invocation, output, runtime, workstation};

const TIMEOUT: Duration = Duration::from_secs(10);
/// For `ReasonPrinter`. It is short, so that a firewall that drops requests does not slow the command down.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// A refused connection is retried, because a parked Muster briefly closes its port each time it tries to start.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_millis(1_500)];

#[derive(Debug, Clone, Default, clap::Args)]
pub struct ServerArg {
    /// Query the machine at this address, using the cluster token in --token-file. This works while the API
    /// is down.
    #[arg(long, value_name = "ADDRESS")]
    server: Option<String>,
}

impl ServerArg {
    /// The machine of `--server` with the token for it, or `None` without that flag.
    pub fn open(&self, flags: &Flags) -> anyhow::Result<Option<QueriedMachine>> {
        let Some(server) = &self.server else { return Ok(None) };
        let token_file =
            flags.token_file.as_deref().context("--server needs the cluster token: --token-file FILE")?;

        let address = parse_address(server, flags)?;
        Ok(Some(QueriedMachine { address, token: workstation::read_cluster_token(Path::new(token_file))? }))
    }
}

fn parse_address(text: &str, flags: &Flags) -> anyhow::Result<MachineAddress> {
    let port = flags.gossip_port.map(u16::try_from).transpose().context("--gossip-port is too large")?;
    MachineAddress::parse(text, port)
}

pub struct QueriedMachine {
    address: MachineAddress,
    token: Secret,
}

impl QueriedMachine {
    pub fn read_status(&self) -> anyhow::Result<Status> {
        let fetched = runtime()?.block_on(async {
            for delay in RETRY_DELAYS {
                match fetch_status(&self.address, &self.token, TIMEOUT).await {
                    Err(StatusError::Refused) => tokio::time::sleep(delay).await,
                    fetched => return fetched,
                }
            }
            fetch_status(&self.address, &self.token, TIMEOUT).await
        });
        fetched.map_err(|error| anyhow!("{}: {error}. {}", self.address, advise(&error)))
    }

    /// Explains how to run the recommended commands from here, because a machine's advice assumes a shell on it.
    pub fn explain_commands(&self, ctx: &Invocation) {
        if !ctx.json && output::has_recommended_command() {
            eprintln!("To run a muster command on that machine, add --ssh USER@{}", self.address.host());
        }
    }
}

fn advise(error: &StatusError) -> &'static str {
    match error {
        StatusError::Refused => {
            "Muster does not run there, or has refused its settings. The machine's console shows the cause"
        }
        StatusError::Unreachable(_) => {
            "Use a machine's own address, not the floating address or a balancer, and open that TCP port for this \
             computer. The machine's console also shows what it is waiting for"
        }
        StatusError::NotOffered(_) => "Muster has just started there",
        StatusError::OtherToken => "It belongs to another cluster, or the token was rotated",
        StatusError::Unverified => "Check the address, and that no proxy is in between",
        StatusError::Unreadable => "Use the Muster version that runs there. If you do, its /run may be full",
    }
}

/// Prints what machines wait for, each reason once, for a command that waits for their cluster.
pub struct ReasonPrinter {
    machines: Vec<MachineAddress>,
    token: Secret,
    /// The pairs of machine and rule that were printed.
    printed: BTreeSet<(String, String)>,
}

impl ReasonPrinter {
    pub fn new<'a>(
        machines: impl Iterator<Item = &'a String>,
        token: Secret,
        flags: &Flags,
    ) -> anyhow::Result<Self> {
        let machines = machines.map(|text| parse_address(text, flags)).collect::<anyhow::Result<_>>()?;
        Ok(Self { machines, token, printed: BTreeSet::new() })
    }

    /// Asks all machines, and prints the new reasons. A machine that does not answer may be booting, and is skipped.
    pub async fn print_new_reasons(&mut self) {
        let mut requests = JoinSet::new();
        for machine in self.machines.clone() {
            let token = self.token.clone();
            requests.spawn(async move { fetch_status(&machine, &token, SHORT_TIMEOUT).await });
        }

        while let Some(answer) = requests.join_next().await {
            if let Ok(Ok(status)) = answer {
                self.take_new_reasons(&status).iter().for_each(|line| eprintln!("{line}"));
            }
        }
    }

    /// Returns the lines for the reasons that were not printed yet, and records them as printed.
    fn take_new_reasons(&mut self, status: &Status) -> Vec<String> {
        let machine = format!("{} {:?}", status.node.name, status.node.address);
        let mut reasons = open_reasons(status);
        reasons.retain(|why| self.printed.insert((machine.clone(), why.rule.to_string())));
        reasons.iter().flat_map(|why| describe_reason(status, why)).collect()
    }
}

#[cfg(test)]
mod tests {
    use muster_core::status::parked_status;
    use muster_core::types::{Rule, Why};

    use super::*;

    #[test]
    fn each_reason_of_each_machine_is_printed_once() {
        let mut printer =
            ReasonPrinter::new([].iter(), Secret::new(String::new()), &Flags::default()).unwrap();
        let mut status =
            parked_status("lab", "node1", vec![Why::new(Rule::DuplicateName, "taken", "rename it")], 0);

        assert_eq!(printer.take_new_reasons(&status), ["node1: duplicate-name: taken", "  next: rename it"]);
        assert!(printer.take_new_reasons(&status).is_empty());

        status.node.address = Some([10, 0, 0, 2].into());
        assert_eq!(printer.take_new_reasons(&status).len(), 2);
    }
}
