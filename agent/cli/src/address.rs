//! The commands for load balancers and the floating address.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::{Subcommand, ValueEnum};
use muster_client::cli::context::Invocation;
use muster_client::cli::{DONE, runtime};
use muster_core::gossip::Role;
use muster_core::status::Status;
use muster_sys::edge::http::{Http, HttpRequest};

use muster_daemon::balance::config::haproxy;
use muster_drivers::address::programs::is_elsewhere;
use muster_drivers::address::{fallback, leftover};

const READYZ_URL: &str = "https://127.0.0.1:6443/readyz";
/// How long an API may take to answer.
const API_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ANSWER_BYTES: usize = 4_096;

#[derive(Subcommand)]
pub(super) enum AddressCommand {
    /// Print a load balancer configuration with the cluster's current servers.
    ///
    /// Run it again whenever the servers change.
    #[command(
        after_help = "Example:\n  muster address config haproxy > new.cfg && mv new.cfg /etc/haproxy/haproxy.cfg"
    )]
    Config {
        /// The load balancer.
        balancer: Balancer,
    },
    /// Check whether this load balancer may hold the floating address. Use it as Keepalived's track script.
    ///
    /// The exit code is 0 if the API answers on port 6443 of this machine and no other machine holds the
    /// address, and 1 otherwise.
    #[command(after_help = "Example:\n  muster address check")]
    Check,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Balancer {
    /// HAProxy 2.2 or later.
    Haproxy,
}

pub(super) fn address(ctx: &Invocation, command: &AddressCommand) -> anyhow::Result<u8> {
    match command {
        AddressCommand::Config { balancer: Balancer::Haproxy } => print_haproxy_config(ctx),
        AddressCommand::Check => check(ctx),
    }
}

fn print_haproxy_config(ctx: &Invocation) -> anyhow::Result<u8> {
    let gossip_port = ctx.settings()?.gossip_port;
    let status = ctx.status()?;
    let servers = list_servers(&status);
    ensure!(!servers.is_empty(), "no server is known yet: muster why says what this machine waits for");
    let servers: Vec<_> = servers.into_iter().map(|(name, ip)| (name.to_owned(), ip)).collect();
    let cluster: String = status.cluster.chars().filter(|letter| !letter.is_control()).collect();
    println!("# The Kubernetes API of the cluster {cluster}, by: muster address config haproxy");
    print!("{}", haproxy(&servers, ":::6443 v4v6", gossip_port));
    Ok(DONE)
}

/// `muster keep-address`: keeps the floating address (the virtual IP) on this machine after Muster has exited.
pub(super) fn keep_address(ctx: &Invocation) -> anyhow::Result<u8> {
    leftover::extend_lifetime(&ctx.run_dir()).map(|()| DONE)
}

/// `muster answer-checks`: answers the balancers' checks of the web ports after Muster has exited.
pub(super) async fn answer_checks(node_address: SocketAddr) -> anyhow::Result<u8> {
    let _server = fallback::answer_checks(node_address);
    std::future::pending().await
}

/// The servers by name. Unreachable ones stay in the list, because the balancer detects when they are back.
fn list_servers(status: &Status) -> BTreeMap<&str, IpAddr> {
    let node = &status.node;
    let this_server = match node.role {
        Role::Server => node.address.map(|address| (node.name.as_str(), address)),
        _ => None,
    };
    let peers = status.peers.iter().filter(|peer| peer.role == Role::Server);
    let voters = status.k3s.voters.iter().map(|(name, at)| (name.as_str(), *at));
    voters.chain(peers.map(|peer| (peer.name.as_str(), peer.address))).chain(this_server).collect()
}

/// `muster address check`. The request has no client certificate, so 401 and 403 also prove that an API answers.
fn check(ctx: &Invocation) -> anyhow::Result<u8> {
    ensure!(!is_elsewhere(&ctx.run_dir()), "another machine has the floating address");
    let http = Http::new();
    let request = HttpRequest::anonymous(READYZ_URL, API_TIMEOUT, MAX_ANSWER_BYTES);
    match runtime()?.block_on(http.get(&request)) {
        Ok(answer) if matches!(answer.status, 200 | 401 | 403) => Ok(DONE),
        Ok(answer) => {
            bail!("an API answers at this machine's port 6443 that it is not ready: {}", answer.status)
        }
        Err(error) => bail!("no API answers at this machine's port 6443: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use muster_drivers::address::fallback::render_drop_in;
    use muster_policies::address::Duty;

    #[test]
    fn the_program_takes_the_commands_of_the_drop_ins() {
        for (duty, command) in [(Duty::KeepAddress, "keep-address"), (Duty::AnswerChecks, "answer-checks")] {
            let node_address = "[fd00::1]:7846".parse().unwrap();
            let text = render_drop_in(duty, Path::new("/bin/muster"), Path::new("/run/muster"), node_address);
            let line = text.lines().find(|line| line.starts_with("ExecStopPost=")).unwrap();

            let words = line[line.find("/bin/muster").unwrap()..].split(' ');
            let parsed = crate::command().try_get_matches_from(words).unwrap();
            assert_eq!(parsed.subcommand_name(), Some(command));
        }
    }
}
