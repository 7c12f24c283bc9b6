//! `muster health --all`: lists every problem of the cluster, with its duration and its fix.
//!
//! It reads Muster's last status and probes each server's readiness, so it works while the API is down.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use muster_core::gossip::Role;
use muster_core::status::findings::{Finding, FindingContext, FixedBy, findings};
use muster_core::status::headline::headline;
use muster_core::status::health::Health;
use muster_core::status::{Status, StatusPeer};
use muster_core::types::format_duration;
use muster_sys::edge::clock;
use muster_sys::edge::http::{Http, HttpRequest};
use tokio::task::JoinSet;

use super::by_token::ServerArg;
use crate::cli::{DONE, FAILED, Invocation, PARKED, WAITING, print_json, runtime, status};

/// Marks a `/ready` request as a status probe, so that the server does not take it for a load balancer's check.
pub const LOOKS_ONLY: &str = "by=health";
const SERVER_TIMEOUT: Duration = Duration::from_millis(1_500);
const MAX_ANSWER_BYTES: usize = 1_024;

/// The health of the cluster, as seen from this machine.
pub struct ClusterHealth {
    pub status: Status,
    /// Whether Muster has written no status for a long time.
    pub is_stale: bool,
    pub found: Vec<Finding>,
    /// Live servers that do not confirm that their API accepts requests.
    pub unconfirmed_servers: Vec<String>,
}

pub async fn check_cluster(ctx: &Invocation) -> anyhow::Result<ClusterHealth> {
    let status = ctx.status()?;
    let now_unix = clock::wall_seconds();
    let is_stale = now_unix.saturating_sub(status.written_unix).abs() > status::STALE_AFTER_SECS;
    // A user who may not read the settings does not know the port, but still gets the other findings.
    let takes_requests = match ctx.load() {
        Ok(loaded) if !is_stale => probe_servers(&status, loaded.settings.gossip_port).await,
        _ => BTreeMap::new(),
    };
    let servers = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
    let server_names = servers.map(|peer| peer.name.clone());
    let unconfirmed_servers = server_names.filter(|name| takes_requests.get(name) != Some(&true)).collect();
    let found = findings(&status, &FindingContext { now_unix, takes_requests });
    Ok(ClusterHealth { status, is_stale, found, unconfirmed_servers })
}

/// The health according to one machine's status alone, because a workstation cannot probe every server.
fn check_remotely(status: Status) -> ClusterHealth {
    let context = FindingContext { now_unix: clock::wall_seconds(), ..FindingContext::default() };
    let found = findings(&status, &context);
    let is_stale = status::is_status_stale(&status);
    ClusterHealth { status, is_stale, found, unconfirmed_servers: Vec::new() }
}

pub fn cluster(ctx: &Invocation, server: &ServerArg) -> anyhow::Result<u8> {
    let machine = server.open(&ctx.flags)?;
    let ClusterHealth { status, is_stale, found, .. } = match (&machine, &ctx.remote) {
        (None, None) => runtime()?.block_on(check_cluster(ctx))?,
        _ => check_remotely(status::read_selected_status(ctx, machine.as_ref())?),
    };
    let now_unix = clock::wall_seconds();
    let code = if is_stale { FAILED } else { choose_exit_code(&found) };
    if ctx.json {
        let line = headline(&status);
        print_json(&serde_json::json!({
            "healthy": code == DONE, "code": code, "line": line, "age_seconds": now_unix - status.written_unix, "findings": found,
            "stale": is_stale
        }))?;
    } else {
        match status::stale_warning(ctx, &status) {
            Some(warning) => paragraph!("{warning}\n"),
            None => paragraph!("{}", headline(&status)),
        }
        print!("{}", crate::cli::terminal::screen::fit_to_terminal(&render_findings(&found, code)));
        print!("{}", status::describe_reporter(ctx, &status));
    }

    if code == DONE {
        crate::cli::output::forget_recommendations();
    }
    if let Some(machine) = &machine {
        machine.explain_commands(ctx);
    }
    Ok(code)
}

/// The exit code for the most serious finding.
fn choose_exit_code(found: &[Finding]) -> u8 {
    match Health::of(found) {
        Health::Healthy => DONE,
        Health::InProgress => WAITING,
        Health::NeedsOperator => PARKED,
    }
}

fn render_findings(found: &[Finding], exit_code: u8) -> String {
    let mut text = if exit_code == DONE { "Nothing is wrong.\n".to_owned() } else { String::new() };
    for Finding { why, since_seconds, fixed_by } in found {
        let since = since_seconds.filter(|seconds| *seconds > 0);
        let since = since.map_or_else(String::new, |seconds| format!(" (for {})", format_duration(seconds)));
        let label = match fixed_by {
            FixedBy::You => "what to do",
            FixedBy::Muster => "automatic",
            FixedBy::Nobody => "good to know",
        };
        let _ = writeln!(text, "  {}: {}{since}\n      {label}: {}", why.rule, why.detail, why.next);
    }
    text
}

/// Asks every live server whether its API accepts requests. Those without a clear answer are left out.
async fn probe_servers(status: &Status, port: u16) -> BTreeMap<String, bool> {
    let should_probe =
        |peer: &StatusPeer| peer.live && peer.role == Role::Server && !peer.address.is_unspecified();
    let http = Arc::new(Http::new());
    let mut probes = JoinSet::new();
    for StatusPeer { name, address, .. } in status.machines().into_iter().filter(should_probe) {
        let http = Arc::clone(&http);
        probes.spawn(async move { (name, takes_requests(&http, address, port).await) });
    }
    let mut answers = BTreeMap::new();
    while let Some(joined) = probes.join_next().await {
        if let Ok((name, Some(is_ready))) = joined {
            answers.insert(name, is_ready);
        }
    }
    answers
}

async fn takes_requests(http: &Http, address: IpAddr, port: u16) -> Option<bool> {
    let url = format!("http://{}/ready?{LOOKS_ONLY}", SocketAddr::new(address, port));
    let request = HttpRequest::anonymous(&url, SERVER_TIMEOUT, MAX_ANSWER_BYTES);
    match http.get(&request).await.ok()?.status {
        200 => Some(true),
        503 => Some(false),
        _ => None,
    }
}
