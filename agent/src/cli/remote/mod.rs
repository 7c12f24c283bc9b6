//! Commands with `--kubeconfig`. They use only the Kubernetes API, and read what one server publishes there.

mod config_file;

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};

use self::config_file::Kubeconfig;
use super::runtime;
use super::status::freshness::{age, is_old};
use crate::edge::clock;
use crate::edge::http::{Http, HttpError, MutualTls, Trust};
use crate::edge::task::Runtime;
use crate::k3s::kube::reports::{PublishedReport, ReportKind};
use crate::k3s::kube::{KubeApi, KubeError};
use crate::report::{Status, span};
use crate::types::{Phase, lock};

const FLAG: &str = "kubeconfig";
const COMMANDS: [&str; 5] = ["status", "health", "log", "remove", "reboot"];
/// Commands that follow their work ask for the status several times a second.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);
/// How long to wait for a new cluster's first report.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// A smaller difference between this clock and the API's may be the time of the request.
const MIN_CLOCK_OFFSET: i64 = 5;

/// Adds `--kubeconfig` if the command works with it.
pub(super) fn add_flag(command: clap::Command) -> clap::Command {
    if !COMMANDS.contains(&command.get_name()) {
        return command;
    }

    let flag = clap::Arg::new(FLAG).long(FLAG).value_name("FILE").value_parser(clap::value_parser!(PathBuf));
    let flag = if command.get_name() == "health" {
        flag.requires("all").conflicts_with_all(["ready", "wait"])
    } else {
        flag
    };
    command.arg(flag.help("Use the cluster of this kubeconfig, from any machine and without root"))
}

pub(super) fn read_flag(matches: &clap::ArgMatches) -> Option<PathBuf> {
    let (_, arguments) = matches.subcommand().filter(|(name, _)| COMMANDS.contains(name))?;
    arguments.get_one(FLAG).cloned()
}

pub(crate) struct Remote {
    config: Kubeconfig,
    http: Http,
    runtime: Runtime,
    cached: Mutex<Option<CachedStatus>>,
}

struct CachedStatus {
    at: Duration,
    status: Status,
}

impl Remote {
    pub(super) fn open(kubeconfig: &Path) -> anyhow::Result<Self> {
        let config = Kubeconfig::read(kubeconfig)?;
        Ok(Self { config, http: Http::new(), runtime: runtime()?, cached: Mutex::default() })
    }

    pub(super) fn api<'a>(&self, http: &'a Http) -> KubeApi<'a> {
        let trust = Trust::Only(self.config.server_ca.clone().into_bytes());
        let tls = MutualTls { trust, certificate: self.config.certificate.clone() };
        KubeApi::at_url(http, &self.config.server, tls)
    }

    pub(super) fn sleep(&self, duration: Duration) {
        self.runtime.block_on(async { tokio::time::sleep(duration).await });
    }

    /// The last published status, however old. Its time is converted to this machine's clock.
    pub(super) fn read_status(&self) -> anyhow::Result<Status> {
        if let Some(cached) = &*lock(&self.cached)
            && clock::since_boot() < cached.at + CACHE_LIFETIME
        {
            return Ok(cached.status.clone());
        }

        let report = self.read_report(ReportKind::Status)?;
        let status = parse_status(&report, clock::wall_seconds())?;
        *lock(&self.cached) = Some(CachedStatus { at: clock::since_boot(), status: status.clone() });
        Ok(status)
    }

    /// A status on which an order may be based: a fresh one, from a server that serves.
    pub(super) fn read_status_for_order(&self) -> anyhow::Result<Status> {
        let status = self.read_status()?;
        ensure!(!is_old(&status), "{} Nothing was changed", describe_staleness(&status));
        ensure!(
            status.phase == Phase::Serving,
            "{} reports for the cluster, and is {}. Nothing was changed. See: muster status",
            status.node.name,
            status.phase
        );
        Ok(status)
    }

    pub(super) fn read_report(&self, kind: ReportKind) -> anyhow::Result<PublishedReport> {
        let read = || self.runtime.block_on(self.api(&self.http).read_report(kind)).map_err(add_advice);
        if let Some(report) = read()? {
            return Ok(report);
        }

        eprintln!("Waiting for a server to publish its status.");
        let deadline = clock::since_boot() + FIRST_REPORT_TIMEOUT;
        while clock::since_boot() < deadline {
            self.sleep(CACHE_LIFETIME);
            if let Some(report) = read()? {
                return Ok(report);
            }
        }
        bail!(
            "the API at {} answers, but no server has published a status. That needs Muster 0.4.0 or later on a server",
            self.config.server
        )
    }
}

fn parse_status(report: &PublishedReport, now_unix: i64) -> anyhow::Result<Status> {
    let mut status: Status = serde_json::from_slice(&report.content).with_context(|| {
        format!("the status of {} cannot be read. Use the Muster version that runs there", report.server)
    })?;

    let clock_offset = now_unix - report.read_unix.unwrap_or(now_unix);
    if clock_offset.abs() >= MIN_CLOCK_OFFSET {
        status.written_unix = status.written_unix.saturating_add(clock_offset);
    }
    Ok(status)
}

pub(super) fn describe_staleness(status: &Status) -> String {
    format!(
        "This answer is stale: {} published it {} ago. Muster does not run on the servers, or cannot write to the API.",
        status.node.name,
        span(age(status).unsigned_abs())
    )
}

fn add_advice(error: anyhow::Error) -> anyhow::Error {
    let advice = match error.downcast_ref() {
        Some(KubeError::Status { status: 401, .. } | KubeError::Http(HttpError::Tls { .. })) => {
            "The kubeconfig has expired, or belongs to another cluster. To get a new one: muster kubeconfig --server URL --token-file FILE"
        }
        Some(KubeError::Status { status: 403, .. }) => "docs/security.md lists the permissions that you need",
        Some(_) => "The cluster's state is unknown. On its machines, muster status works without the API",
        None => return error,
    };
    anyhow!("{error:#}. {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::testing::cluster;

    #[test]
    fn the_age_of_a_status_does_not_depend_on_the_clock_of_the_workstation() {
        let content = serde_json::to_vec(&Status { written_unix: 10_000, ..cluster() }).unwrap();
        let report = PublishedReport { server: "node1".to_owned(), content, read_unix: Some(10_090) };

        for now in [10_090, 10_000, 3_000, 50_000] {
            assert_eq!(now - parse_status(&report, now).unwrap().written_unix, 90);
        }
    }

    #[test]
    fn a_command_that_acts_on_this_machine_refuses_a_kubeconfig() {
        let parse = |name| crate::cli::command().try_get_matches_from(["muster", name, "--kubeconfig", "a"]);

        assert_eq!(read_flag(&parse("status").unwrap()), Some("a".into()));
        assert!(parse("leave").is_err() && parse("uninstall").is_err() && parse("health").is_err());
    }
}
