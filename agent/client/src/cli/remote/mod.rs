//! Commands with `--kubeconfig`. They use only the Kubernetes API, where one server publishes Muster's status and
//! log.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use muster_config::{Env, Flags};
use muster_core::status::Status;
use muster_core::types::{Instant, Phase, format_duration, lock};
use muster_kube::reports::{PublishedReport, ReportKind};
use muster_kube::{KubeApi, KubeError, Kubeconfig};
use muster_sys::edge::clock;
use muster_sys::edge::http::{Http, HttpError};
use tokio::runtime::Runtime;

use super::status::freshness::{age, is_status_stale};
use super::{advice, runtime};

const FILE_FLAG: &str = "kubeconfig";
const CONTEXT_FLAG: &str = "context";
const KUBECONFIG_COMMANDS: [&str; 7] = ["status", "why", "health", "log", "remove", "reboot", "user-data"];
/// How long a status is reused, because commands that show progress ask for it several times a second.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);
/// How long to wait for a new cluster's first report.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// Seconds. A smaller difference between this clock and the API's is ignored, as it may be the request's latency.
const MIN_CLOCK_OFFSET: i64 = 5;

/// The values of `--kubeconfig` and `--context`.
#[derive(Debug, Clone, PartialEq)]
pub struct Target {
    /// Only `KUBECONFIG` can name several.
    files: Vec<PathBuf>,
    context: Option<String>,
}

impl Target {
    /// Targets the file's current context.
    pub fn of_file(file: PathBuf) -> Self {
        Self { files: vec![file], context: None }
    }

    fn name_files(&self) -> String {
        Vec::from_iter(self.files.iter().map(|file| file.display().to_string())).join(", ")
    }
}

/// Adds `--kubeconfig` and `--context` if the command works with them.
pub fn add_flags(mut command: clap::Command) -> clap::Command {
    if !KUBECONFIG_COMMANDS.contains(&command.get_name()) {
        return command;
    }

    let mut kubeconfig = clap::Arg::new(FILE_FLAG)
        .long(FILE_FLAG)
        .value_name("FILE")
        .value_parser(clap::value_parser!(PathBuf));
    // With `--kubeconfig` or `--server`, `health` needs `--all` and refuses the local-only flags. Those flags are
    // looked up first, because the client-only binary does not define them.
    if command.get_name() == "health" {
        let is_defined = |id: &&str| command.get_arguments().any(|arg| arg.get_id().as_str() == *id);
        let local_only_flags: Vec<&str> = ["ready", "wait"].into_iter().filter(is_defined).collect();
        let require_all = |arg: clap::Arg| arg.requires("all").conflicts_with_all(local_only_flags.clone());
        command = command.mut_arg("server", require_all);
        kubeconfig = require_all(kubeconfig);
    }

    let context = clap::Arg::new(CONTEXT_FLAG).long(CONTEXT_FLAG).value_name("NAME");
    // `--context` needs `--kubeconfig`, except where `choose_target` takes the file from `KUBECONFIG`.
    let has_kubeconfig_variable = !Env::of_process().kubeconfigs.is_empty();
    let context = match command.get_name() {
        "status" | "why" if has_kubeconfig_variable => context.conflicts_with("server"),
        "health" if has_kubeconfig_variable => context.conflicts_with("server").requires("all"),
        "log" if has_kubeconfig_variable => context,
        _ => context.requires(FILE_FLAG),
    };

    command
        .arg(kubeconfig.help("Use the cluster of this kubeconfig, from any machine and without root"))
        .arg(context.help("Use this context of the kubeconfig, and not its current one"))
}

/// The kubeconfig that the command should use, or `None` if it has none.
pub fn read_flags(matches: &clap::ArgMatches, flags: &Flags) -> Option<Target> {
    choose_target(matches, flags, &Env::of_process(), advice::is_workstation)
}

/// Takes `--kubeconfig`, or else the variable `KUBECONFIG`. The variable may refer to any cluster, so it is used
/// only by read-only commands, and only with `--context` or on a workstation that has no Muster of its own.
fn choose_target(
    matches: &clap::ArgMatches,
    flags: &Flags,
    env: &Env,
    is_workstation: impl FnOnce() -> bool,
) -> Option<Target> {
    let (command, arguments) = matches.subcommand()?;
    if !KUBECONFIG_COMMANDS.contains(&command) {
        return None;
    }
    let context: Option<String> = arguments.get_one(CONTEXT_FLAG).cloned();
    if let Some(file) = arguments.get_one(FILE_FLAG).cloned() {
        return Some(Target { files: vec![file], context });
    }

    let only_reads_cluster = match command {
        "log" => true,
        "status" => !arguments.contains_id("server"),
        "why" => !arguments.contains_id("server") && !arguments.contains_id("explain"),
        "health" => !arguments.contains_id("server") && arguments.get_flag("all"),
        _ => false,
    };
    let means_this_computer = advice::has_directory_option(flags, env) || !is_workstation();
    if !only_reads_cluster || (context.is_none() && means_this_computer) {
        return None;
    }
    (!env.kubeconfigs.is_empty()).then(|| Target { files: env.kubeconfigs.clone(), context })
}

/// A cluster that is reached through a kubeconfig.
pub struct Remote {
    config: Kubeconfig,
    http: Http,
    runtime: Runtime,
    cached: Mutex<Option<CachedStatus>>,
}

struct CachedStatus {
    at: Instant,
    status: Status,
}

impl Remote {
    pub fn open(target: &Target) -> anyhow::Result<Self> {
        let config = Kubeconfig::read(&target.files, target.context.as_deref(), &Env::of_process()).map_err(|error| {
            anyhow!(
                "cannot use the kubeconfig {}: {error:#}. To get one: muster kubeconfig --server URL --token-file FILE",
                target.name_files()
            )
        })?;
        Ok(Self { config, http: Http::new(), runtime: runtime()?, cached: Mutex::default() })
    }

    /// The URL of the cluster's API.
    pub(super) fn server(&self) -> &str {
        &self.config.server
    }

    /// Whether the kubeconfig points to this machine's own address.
    pub(super) fn is_at(&self, address: std::net::IpAddr) -> bool {
        let host = self.config.server.trim_start_matches("https://").parse::<std::net::SocketAddr>();
        host.is_ok_and(|host| host.ip() == address)
    }

    pub fn api<'a>(&self, http: &'a Http) -> KubeApi<'a> {
        KubeApi::of_kubeconfig(http, &self.config)
    }

    pub fn sleep(&self, duration: Duration) {
        self.runtime.block_on(async { tokio::time::sleep(duration).await });
    }

    /// The last published status, however old. Its time is converted to this machine's clock.
    pub fn read_status(&self) -> anyhow::Result<Status> {
        if let Some(cached) = &*lock(&self.cached)
            && clock::now() < cached.at + CACHE_LIFETIME
        {
            return Ok(cached.status.clone());
        }

        let report = self.read_report(ReportKind::Status)?;
        let status = parse_status(&report, clock::wall_seconds())?;
        *lock(&self.cached) = Some(CachedStatus { at: clock::now(), status: status.clone() });
        Ok(status)
    }

    /// The status for a command that changes the cluster. Fails unless it is fresh, and from a ready server.
    pub fn read_status_for_order(&self) -> anyhow::Result<Status> {
        let status = self.read_status()?;
        ensure!(!is_status_stale(&status), "{} Nothing was changed", describe_staleness(&status));
        ensure!(
            status.phase == Phase::Serving,
            "{} reports for the cluster, and is {}. Nothing was changed. See: muster status",
            status.node.name,
            status.phase
        );
        Ok(status)
    }

    /// Reads a published report. If there is none yet, it waits for the first one.
    pub fn read_report(&self, kind: ReportKind) -> anyhow::Result<PublishedReport> {
        let read = || {
            self.runtime
                .block_on(self.api(&self.http).read_report(kind))
                .map_err(|error| add_advice(error, &self.config))
        };
        if let Some(report) = read()? {
            return Ok(report);
        }

        eprintln!("Waiting for a server to publish its status.");
        let deadline = clock::now() + FIRST_REPORT_TIMEOUT;
        while clock::now() < deadline {
            self.sleep(CACHE_LIFETIME);
            if let Some(report) = read()? {
                return Ok(report);
            }
        }
        bail!(
            "the API at {} answers, but no server has published a status. Check that Muster runs on a server",
            self.config.server
        )
    }
}

fn parse_status(report: &PublishedReport, now_unix: i64) -> anyhow::Result<Status> {
    let mut status: Status = serde_json::from_slice(&report.content).with_context(|| {
        format!("the status of {} cannot be read. Use the Muster version that runs there", report.server)
    })?;

    // `read_unix` is the time of this read by the API's clock.
    let clock_offset = now_unix - report.read_unix.unwrap_or(now_unix);
    if clock_offset.abs() >= MIN_CLOCK_OFFSET {
        status.written_unix = status.written_unix.saturating_add(clock_offset);
    }
    Ok(status)
}

pub fn describe_staleness(status: &Status) -> String {
    format!(
        "This answer is stale: {} published it {} ago. Muster does not run on the servers, or cannot write to the API.",
        status.node.name,
        format_duration(age(status).unsigned_abs())
    )
}

fn add_advice(error: anyhow::Error, config: &Kubeconfig) -> anyhow::Error {
    let advice = match error.downcast_ref() {
        Some(KubeError::Http(HttpError::Tls { cause, .. })) if cause.contains("not valid for name") => {
            "The API's certificate does not name this address. Add it to api.addresses"
        }
        Some(KubeError::Status { status: 401, .. } | KubeError::Http(HttpError::Tls { .. })) => {
            "The kubeconfig has expired, or belongs to another cluster. To get a new one: muster kubeconfig --server URL --token-file FILE"
        }
        Some(KubeError::Status { status: 403, .. }) => {
            "If the token was rotated, get a new kubeconfig with muster kubeconfig. Otherwise docs/security.md lists the permissions that you need"
        }
        Some(_) => "The cluster's state is unknown. On its machines, muster status works without the API",
        None => return error,
    };
    anyhow!("{}{error:#}. {advice}", config.error_prefix)
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::cluster;

    use super::*;

    #[test]
    fn the_age_of_a_status_does_not_depend_on_the_clock_of_the_workstation() {
        let content = serde_json::to_vec(&Status { written_unix: 10_000, ..cluster() }).unwrap();
        let report = PublishedReport { server: "node1".to_owned(), content, read_unix: Some(10_090) };

        for now in [10_090, 10_000, 3_000, 50_000] {
            assert_eq!(now - parse_status(&report, now).unwrap().written_unix, 90);
        }
    }

    #[test]
    fn the_variable_names_the_cluster_only_for_reading_on_a_workstation() {
        use clap::FromArgMatches;
        let choose = |line: &str, is_workstation: bool| {
            let matches = crate::cli::args::command()
                .try_get_matches_from(format!("muster {line}").split(' '))
                .unwrap();
            let flags = Flags::from_arg_matches(&matches).unwrap();
            let env = Env::of(&[("KUBECONFIG", ":first:second")]);
            choose_target(&matches, &flags, &env, || is_workstation).map(|target| target.name_files())
        };

        for line in ["status", "why", "health --all", "log"] {
            assert_eq!(
                (choose(line, true).as_deref(), choose(line, false)),
                (Some("first, second"), None),
                "{line}"
            );
            assert_eq!(choose(&format!("{line} --kubeconfig own"), false).as_deref(), Some("own"), "{line}");
        }
        for line in [
            "remove node1",
            "reboot --all",
            "user-data",
            "why --explain",
            "why --server 10.0.0.1",
            "health --all --server 10.0.0.1",
            "status --run-dir /run/other",
        ] {
            assert_eq!(choose(line, true), None, "{line}");
        }
    }
}
