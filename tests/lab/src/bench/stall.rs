//! Counts the API calls that fail when etcd's leader stalls, with k3s's election timeout and with a shorter one.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::{Value, json};

use super::group::api::{Api, Call};
use super::{rounded, whole};
use crate::conf::DROP_IN;
use crate::host::Host;
use crate::scenarios::{Context, quick, runner};
use crate::setup::binaries::Binaries;
use crate::view;

const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than etcd's own timeout of a request, so that every failure is an answer of the API.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Kubernetes's controllers give up on a renewal of their Lease after this time.
const SLOW_CALL: Duration = Duration::from_secs(5);
/// Calls continue for so long after a stall, because an election may outlast it.
const TIME_AFTER_STALL: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Stalled {
    Disk,
    Processors,
}

#[derive(Debug, Args)]
pub struct Options {
    /// etcd's election timeouts. Each gets a cluster, with a tenth of it as the interval of heartbeats.
    #[arg(long, value_delimiter = ',', default_value = "5000,2000")]
    election_ms: Vec<u64>,
    /// The lengths of the stalls.
    #[arg(long, value_delimiter = ',', default_value = "1,2,3,4,6,8,10", value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: Vec<u64>,
}

#[derive(Serialize)]
struct Row {
    election_ms: u64,
    stalled: Stalled,
    seconds: u64,
    has_new_leader: bool,
    calls: usize,
    failed_writes: usize,
    failed_reads: usize,
    slow_calls: usize,
    longest_seconds: f64,
}

/// # Errors
/// A cluster does not form, or does not recover from a stall.
pub fn run(binaries: &Binaries, rootfs: &Path, options: &Options) -> Result<Value> {
    let mut rows = Vec::new();
    for election_ms in &options.election_ms {
        let mut ctx = Context::new(binaries, rootfs, format!("b{}-stall", std::process::id()), 1);
        let report = runner::play("stall-bench", &mut ctx, false, |ctx| {
            rows.extend(measure(ctx, *election_ms, &options.seconds)?);
            Ok(())
        });
        ensure!(report.passed, "{}", report.why);
    }
    Ok(json!({ "rows": rows, "k3s": binaries.version, "stand_in": !binaries.real }))
}

fn measure(ctx: &mut Context, election_ms: u64, lengths: &[u64]) -> Result<Vec<Row>> {
    let flags =
        [format!("election-timeout={election_ms}"), format!("heartbeat-interval={}", election_ms / 10)];
    let settings = format!("{}etcd-arg = {}\n", quick(&ctx.conf()), json!(flags));
    let lab = ctx.cluster().servers(3).losing_unsynced_data().unwatched().file(DROP_IN, settings).up()?;
    let api = Api::new(lab.net(), &lab.hosts[0])?;

    let mut rows = Vec::new();
    for stalled in Stalled::value_variants() {
        for seconds in lengths {
            let leader = find_leader(ctx, &lab.hosts)?;
            let calls = stall_under_load(&api, &lab.hosts, leader, *stalled, Duration::from_secs(*seconds))?;
            whole(&lab.hosts, ctx.limit(60))?;

            let row = Row {
                election_ms,
                stalled: *stalled,
                seconds: *seconds,
                has_new_leader: find_leader(ctx, &lab.hosts)?.index != leader.index,
                calls: calls.len(),
                failed_writes: calls.iter().filter(|call| call.is_write && !call.has_succeeded).count(),
                failed_reads: calls.iter().filter(|call| !call.is_write && !call.has_succeeded).count(),
                slow_calls: calls.iter().filter(|call| call.has_succeeded && call.took > SLOW_CALL).count(),
                longest_seconds: rounded(
                    calls.iter().map(|call| call.took.as_secs_f64()).fold(0.0, f64::max),
                ),
            };
            eprintln!("==> {}", json!(row));
            rows.push(row);
        }
    }
    Ok(rows)
}

fn find_leader<'a>(ctx: &Context, servers: &'a [Host]) -> Result<&'a Host> {
    let leads =
        |host: &&Host| host.shell("curl -s 127.0.0.1:2381/metrics | grep '^etcd_server_is_leader 1'").is_ok();
    ctx.until("etcd has a leader", 30, || Ok(servers.iter().find(leads)))
}

/// Calls the servers in turn, without waiting for earlier answers, as independent clients would.
fn stall_under_load(
    api: &Api,
    servers: &[Host],
    leader: &Host,
    stalled: Stalled,
    length: Duration,
) -> Result<Vec<Call>> {
    std::thread::scope(|scope| {
        let stall = scope.spawn(|| stall(leader, stalled, length));
        let end = Instant::now() + length + TIME_AFTER_STALL;

        let mut clients = Vec::new();
        for server in servers.iter().cycle().take_while(|_| Instant::now() < end) {
            for is_write in [true, false] {
                clients.push(scope.spawn(move || api.time_call(server, is_write, CALL_TIMEOUT)));
            }
            sleep(CALL_INTERVAL);
        }

        stall.join().ok().context("the stall panicked")??;
        clients.into_iter().map(|client| client.join().ok().context("a client panicked")?).collect()
    })
}

fn stall(host: &Host, stalled: Stalled, length: Duration) -> Result<()> {
    match stalled {
        Stalled::Disk => host.stall_disk(length),
        Stalled::Processors => {
            host.freeze()?;
            sleep(length);
            host.thaw()
        }
    }
}

pub fn render_table(result: &Value) -> String {
    const COLUMNS: [&str; 9] = [
        "election_ms",
        "stalled",
        "seconds",
        "has_new_leader",
        "calls",
        "failed_writes",
        "failed_reads",
        "slow_calls",
        "longest_seconds",
    ];

    let mut lines = vec![COLUMNS.map(str::to_uppercase)];
    for row in result["rows"].as_array().into_iter().flatten() {
        lines.push(COLUMNS.map(|column| row[column].to_string().replace('"', "")));
    }
    view::table(&lines)
}
