//! The time and memory of the commands that answer at once, on the machine and through `--ssh`. They run on a new
//! cluster of three, and again once it has hundreds of machines, many objects and backups, and a full log.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use muster_core::founding::Certificate;
use serde::Serialize;
use serde_json::{Value, json};

use super::group::api::Api;
use super::workers::Workers;
use super::{median, rounded};
use crate::conf::TOKEN_FILE;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::{Context, install_packages};
use crate::view;

const SERVERS: u8 = 3;
const RUNS: usize = 3;
const LOG: &str = "/var/lib/muster/decisions.jsonl";
/// As many as fit into the log's file before it is rotated.
const LOG_LINES: u64 = 20_000;
const OBJECTS_PER_MACHINE: u16 = 10;
const BACKUPS: usize = 30;

const COMMANDS: &[&str] = &[
    "version",
    "status --help",
    "completion bash",
    "status --brief",
    "status -v",
    "status -o json",
    "why",
    "health",
    "health --all",
    "log --brief",
    "log -v",
    "log -v -n 10",
    "log --verify",
    "doctor",
    "plan",
    "discarded",
    "founding show",
    "metrics show",
    "address config haproxy",
    "token show",
    "kubeconfig",
    "invite",
    "config show",
    "config check",
    "config get servers",
    "config diff",
    "config history",
    "config set healing.grace-s 600 --dry-run",
    "backup list",
    "backup show latest",
    "backup verify latest",
    "backup now",
];

#[derive(Debug, Args)]
pub struct Options {
    /// The machines of the large cluster. All but the servers only poll, and run in the lab's own process.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u16).range(4..=5_000))]
    machines: u16,
}

#[derive(Serialize)]
struct Timing {
    milliseconds: f64,
    ssh_milliseconds: f64,
    peak_mib: u64,
    exit_code: u64,
}

/// Records a row for each command as the fact `rows`, and the time of `ssh true` as the baseline of `--ssh`.
///
/// # Errors
/// The cluster does not form, or a command is invalid.
pub fn measure(ctx: &mut Context, options: &Options) -> Result<()> {
    let lab = ctx.cluster().servers(SERVERS).default_waits().unwatched().up()?;
    let server = &lab.hosts[0];
    allow_ssh_to_itself(server)?;
    server.shell("muster backup now")?;
    // `doctor` waits for two ICMP answers of each peer. After three runs in a row, Linux would give one a second.
    for host in &lab.hosts {
        host.shell("echo 0 >/proc/sys/net/ipv4/icmp_ratelimit")?;
    }
    ctx.fact("ssh_true_milliseconds", run_timed(server, "ssh root@localhost true")?.milliseconds);

    let time_all = || COMMANDS.iter().map(|command| time(server, command)).collect::<Result<Vec<_>>>();
    let small = time_all()?;
    fill_log(ctx, &lab)?;
    let _workers = grow(ctx, &lab, options.machines)?;
    let large = time_all()?;

    let mut rows = Vec::new();
    for ((command, small), large) in COMMANDS.iter().zip(small).zip(large) {
        rows.push(json!({ "command": command, "small": small, "large": large }));
    }
    ctx.fact("rows", rows);
    Ok(())
}

fn allow_ssh_to_itself(host: &Host) -> Result<()> {
    install_packages(host, "openssh-server time")?;
    host.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\nLogLevel ERROR\n")?;
    host.shell(
        "cd /root/.ssh && ssh-keygen -q -t ed25519 -N '' -f id_ed25519 && cp id_ed25519.pub authorized_keys",
    )?;
    host.shell("systemctl start ssh").map(drop)
}

/// Appends copies of the log's last line, each with the hash that continues the chain.
fn fill_log(ctx: &Context, lab: &Lab) -> Result<()> {
    let server = &lab.hosts[0];
    server.shell("systemctl stop muster")?;
    let mut log = server.shell(&format!("cat {LOG}"))?.trim_end().to_owned();
    let mut entry: Value = serde_json::from_str(log.lines().last().context("the log is empty")?)?;
    let last_number = entry["n"].as_u64().context("a line has no number")?;
    let mut hash =
        entry.as_object_mut().and_then(|fields| fields.remove("hash")).context("a line has no hash")?;

    for number in last_number + 1..=LOG_LINES {
        entry["previous"] = hash;
        entry["n"] = json!(number);
        let content = entry.to_string();
        hash = json!(hex::encode(ring::digest::digest(&ring::digest::SHA256, content.as_bytes())));
        log += &format!("\n{{\"hash\":{hash},{}", &content[1..]);
    }
    server.write_mode(LOG, log + "\n", 0o600)?;

    server.shell("systemctl start muster")?;
    ctx.formed(lab, &lab.hosts, usize::from(SERVERS), 60).map(drop)
}

fn grow(ctx: &Context, lab: &Lab, machines: u16) -> Result<Workers> {
    let server = &lab.hosts[0];
    let count = machines - u16::from(SERVERS);
    let api = Api::new(lab.net(), server)?;
    for number in 0..machines * OBJECTS_PER_MACHINE {
        let object =
            json!({ "metadata": { "name": format!("app{number}") }, "data": { "text": "x".repeat(2_000) } });
        api.create(server, "api/v1/namespaces/default/configmaps", &object)?;
    }
    for number in 0..count {
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        let node = json!({ "metadata": { "name": format!("worker{number}") }, "status": status });
        api.create(server, "api/v1/nodes", &node)?;
    }
    for _ in 0..BACKUPS {
        server.shell("muster backup now")?;
    }

    let workers = start_workers(ctx, lab, count)?;
    ctx.until("the server knows all machines", 120, || {
        let status: Value =
            serde_json::from_str(&server.exits_with(&[0, 3, 4], "muster status -o json")?.stdout)?;
        Ok((status["machines"].as_array().map(Vec::len) >= Some(usize::from(machines))).then_some(()))
    })?;
    Ok(workers)
}

/// Simulated workers that poll the lab's hosts, which must all be servers.
pub(super) fn start_workers(ctx: &Context, lab: &Lab, count: u16) -> Result<Workers> {
    let token = lab.hosts[0].shell(&format!("cat {TOKEN_FILE}"))?;
    let certificate: Certificate = serde_json::from_value(json!(ctx.certificate(&lab.hosts)?))?;
    let servers = u8::try_from(lab.hosts.len())?;
    Workers::start(&lab.net(), &ctx.conf().cluster, token.trim(), count, servers, Some(certificate))
}

fn time(host: &Host, command: &str) -> Result<Timing> {
    let local = run_timed(host, &format!("muster {command}"))?;
    let remote = run_timed(host, &format!("muster --ssh root@localhost {command}"))?;
    ensure!(local.exit_code != 2, "muster {command} is invalid");
    Ok(Timing { ssh_milliseconds: remote.milliseconds, ..local })
}

/// Times a command inside the host, so that entering the host does not count.
fn run_timed(host: &Host, line: &str) -> Result<Timing> {
    let script = format!(
        "began=$(date +%s%N); /usr/bin/time -o /run/peak -f %M {line} >/dev/null 2>&1; \
         echo [$?, $(( ($(date +%s%N) - began) / 1000 )), $(tail -n 1 /run/peak)]"
    );

    let mut timing = Timing { milliseconds: 0.0, ssh_milliseconds: 0.0, peak_mib: 0, exit_code: 0 };
    let mut milliseconds = Vec::new();
    for _ in 0..RUNS {
        let said = host.inside(&["sh", "-c", &script], Duration::from_secs(120))?.stdout;
        let [exit_code, microseconds, peak_kib]: [u64; 3] =
            serde_json::from_str(&said).context(line.to_owned())?;
        milliseconds.push(microseconds as f64 / 1_000.0);
        timing.peak_mib = timing.peak_mib.max(peak_kib / 1_024);
        timing.exit_code = exit_code;
    }
    Ok(Timing { milliseconds: rounded(median(&milliseconds)), ..timing })
}

pub fn render_table(result: &Value) -> String {
    let milliseconds = |value: &Value| format!("{:.0} ms", value.as_f64().unwrap_or_default());

    let header = ["COMMAND", "SMALL", "BY SSH", "MEMORY", "EXIT", "LARGE", "BY SSH", "MEMORY", "EXIT"];
    let mut lines = vec![header.map(str::to_owned).to_vec()];
    for row in result["rows"].as_array().into_iter().flatten() {
        let mut line = vec![row["command"].as_str().unwrap_or_default().to_owned()];
        for timing in [&row["small"], &row["large"]] {
            line.push(milliseconds(&timing["milliseconds"]));
            line.push(milliseconds(&timing["ssh_milliseconds"]));
            line.push(format!("{} MiB", timing["peak_mib"]));
            line.push(timing["exit_code"].to_string());
        }
        lines.push(line);
    }
    format!("{}`ssh true` takes {}\n", view::columns(&lines), milliseconds(&result["ssh_true_milliseconds"]))
}
