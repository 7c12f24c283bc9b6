//! Controls services through the init system, systemd or OpenRC. A start never waits, because k3s reports READY
//! only when the cluster has a quorum, which may need other nodes that wait for this one.
//!
//! The "gate" is Muster's check before every start of k3s, which k3s's unit runs as its `ExecCondition`.

mod bus;
pub mod inhibitor;
pub(super) mod openrc;
pub mod transient;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use muster_core::types::Known;

use self::openrc::OpenRc;
use crate::edge::exec::{self, ExecError};
use crate::edge::{clock, fs};

/// How long a query to the init system may take.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an aborted service may take to end by itself.
const ABORT_GRACE: Duration = Duration::from_secs(2);
/// How long systemd's socket may take before `systemctl` is used instead.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the init system may take to accept a command. Muster does not wait for the work itself.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

/// The links to the services that systemd starts at boot.
const WANTS: &str = "/etc/systemd/system/multi-user.target.wants";

/// Syncs the directory of links that enable services at boot, so that a power cut cannot undo a change. Neither init
/// system does that.
fn sync_links(directory: impl AsRef<Path>) {
    if let Err(error) = fs::sync_file(directory.as_ref()) {
        tracing::warn!(error = %muster_core::types::chain(&error), "a power cut may undo what starts at boot");
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitKind {
    Systemd,
    OpenRc,
}

/// A command to the init system that failed. It may still have had an effect, so read the unit's state again.
#[derive(Debug, thiserror::Error)]
#[error("cannot {doing} {service}")]
pub struct InitError {
    doing: &'static str,
    service: String,
    source: ExecError,
}

/// The state of a unit, in systemd's terms. OpenRC's states are translated into them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UnitState {
    /// `active`, `activating`, `deactivating`, `inactive`, `failed`, `reloading`.
    pub active: String,
    /// `running`, `start`, `auto-restart`, `dead`, ...
    pub sub: String,
    /// `success`, `exit-code`, `exec-condition`, `oom-kill`, ...
    pub result: String,
    /// Automatic restarts since somebody started the unit.
    pub restarts: u32,
    /// Main process, 0 when there is none.
    pub main_pid: u32,
    /// Whether it starts at boot.
    pub enabled: bool,
    /// When it entered its present state, in microseconds of the monotonic clock; 0 if its state never changed.
    pub since_monotonic_us: u64,
}

impl UnitState {
    /// Whether a process of the unit runs or is about to, so that its endpoints are worth probing.
    pub fn is_up(&self) -> bool {
        matches!(self.active.as_str(), "active" | "activating" | "reloading") && !self.is_held_by_gate()
    }

    /// Whether nothing runs, and nothing will start unless the gate allows it.
    pub fn is_down(&self) -> bool {
        matches!(self.active.as_str(), "inactive" | "failed") || self.is_held_by_gate()
    }

    /// Whether the gate is holding the unit. Before release 251, systemd reruns a gate that refused every few
    /// seconds, and shows the unit as starting in the meantime.
    fn is_held_by_gate(&self) -> bool {
        self.sub == "auto-restart" && self.was_refused_by_gate()
    }

    /// Whether the gate has yet to decide, so that k3s has not begun. OpenRC calls that `starting`.
    pub fn is_at_gate(&self) -> bool {
        matches!(self.sub.as_str(), "condition" | "starting")
    }

    pub fn was_refused_by_gate(&self) -> bool {
        self.result == "exec-condition"
    }
}

/// Parses the blocks that `systemctl show` prints, one for each requested unit, in that order.
pub fn parse_show(text: &str, unit_count: usize) -> Vec<Known<UnitState>> {
    let mut blocks = text.split("\n\n").filter(|block| !block.trim().is_empty());
    (0..unit_count).map(|_| blocks.next().map_or_else(|| unread("no block for it"), parse_block)).collect()
}

fn unread<T>(cause: &'static str) -> Known<T> {
    Known::unknown("the output of systemctl show", cause)
}

fn parse_block(block: &str) -> Known<UnitState> {
    let value = |key: &str| {
        let value = block.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        value.unwrap_or_default().trim()
    };
    match value("LoadState") {
        "" => return unread("no LoadState"),
        "not-found" => return Known::Absent,
        _ => {}
    }
    let active = value("ActiveState");
    if active.is_empty() {
        return unread("no ActiveState");
    }
    Known::Yes(UnitState {
        active: active.to_owned(),
        sub: value("SubState").to_owned(),
        result: value("Result").to_owned(),
        restarts: value("NRestarts").parse().unwrap_or(0),
        main_pid: value("MainPID").parse().unwrap_or(0),
        enabled: value("UnitFileState").starts_with("enabled"),
        since_monotonic_us: value("StateChangeTimestampMonotonic").parse().unwrap_or(0),
    })
}

/// The commands of an init system. Service names come without a suffix: `k3s`, `k3s-agent`.
#[async_trait]
pub trait Init: Send + Sync {
    fn kind(&self) -> InitKind;
    /// The states of the services, in the given order; absent if there is no such service.
    async fn states(&self, services: &[&str]) -> Vec<Known<UnitState>>;

    /// The state of one service; absent if there is no such service.
    async fn state(&self, service: &str) -> Known<UnitState> {
        self.states(&[service]).await.pop().unwrap_or_default()
    }
    /// Makes the init system read changed service files.
    ///
    /// # Errors
    /// When the reload fails. The old files stay in force.
    async fn reload(&self) -> Result<(), InitError>;
    /// Whether the init system is known to have read the service's present files.
    async fn has_loaded_unit_files(&self, _service: &str) -> bool {
        true
    }
    /// Starts the service without waiting for it.
    async fn start(&self, service: &str) -> Result<(), InitError>;
    /// Stops the service and waits until its main process is gone. Pods keep running.
    async fn stop(&self, service: &str, timeout: Duration) -> Result<(), InitError>;
    /// Like [`Init::stop`], but in a shutdown it does not wait for the services that would stop first.
    async fn stop_ignoring_dependencies(&self, service: &str, timeout: Duration) -> Result<(), InitError> {
        self.stop(service, timeout).await
    }
    /// Like [`Init::stop`], but kills a main process that does not end at once, where the init system can.
    async fn abort(&self, service: &str, timeout: Duration) -> Result<(), InitError> {
        self.stop(service, timeout).await
    }
    /// Clears the state `failed`, where the init system has one.
    async fn forget_failure(&self, _service: &str) {}
    /// Makes the service reload its own files without a restart.
    async fn reload_service(&self, service: &str) -> Result<(), InitError>;
    /// Enables the service at boot.
    async fn enable(&self, service: &str) -> Result<(), InitError>;
    /// Disables the service at boot.
    async fn disable(&self, service: &str) -> Result<(), InitError>;
    /// The last lines the service wrote.
    async fn tail(&self, service: &str, lines: usize) -> Known<String>;
}

/// The init system of this machine; absent when it is neither of the two.
pub fn detect() -> Known<Arc<dyn Init>> {
    let systemd = fs::known_there(Path::new("/run/systemd/system"));
    if systemd.yes().is_some() {
        return Known::Yes(Arc::new(Systemd));
    }
    let openrc = fs::known_there(Path::new("/run/openrc"));
    if openrc.yes().is_some() {
        return Known::Yes(Arc::new(OpenRc::default()));
    }
    match (systemd, openrc) {
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => Known::Unknown(unread),
        _ => Known::Absent,
    }
}

/// systemd, through its socket, `systemctl` and `journalctl`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Systemd;

impl Systemd {
    async fn run(&self, doing: &'static str, args: &[&str], timeout: Duration) -> Result<(), InitError> {
        let service = args.last().copied().unwrap_or("systemd").to_owned();
        let result = exec::run("systemctl", args, timeout).await;
        result.map(drop).map_err(|source| InitError { doing, service, source })
    }
}

fn unit(service: &str) -> String {
    format!("{service}.service")
}

#[async_trait]
impl Init for Systemd {
    fn kind(&self) -> InitKind {
        InitKind::Systemd
    }

    async fn states(&self, services: &[&str]) -> Vec<Known<UnitState>> {
        let units: Vec<String> = services.iter().map(|service| unit(service)).collect();
        if let Ok(Some(text)) = tokio::time::timeout(SOCKET_TIMEOUT, bus::show(&units)).await {
            return parse_show(&text, services.len());
        }
        let properties = format!("--property={}", bus::PROPERTIES.map(|(_, name)| name).join(","));
        let mut args = vec!["show", &properties];
        args.extend(units.iter().map(String::as_str));
        match exec::run("systemctl", &args, QUERY_TIMEOUT).await {
            Ok(out) => parse_show(&out.stdout, services.len()),
            Err(error) => services
                .iter()
                .map(|name| Known::unknown(format!("unit {name}"), error.to_string()))
                .collect(),
        }
    }

    async fn reload(&self) -> Result<(), InitError> {
        self.run("reload units with", &["daemon-reload"], COMMAND_TIMEOUT).await
    }

    async fn has_loaded_unit_files(&self, service: &str) -> bool {
        let args = ["show", "--property=NeedDaemonReload", &unit(service)];
        let shown = exec::run("systemctl", &args, QUERY_TIMEOUT).await;
        shown.is_ok_and(|out| out.stdout.trim() == "NeedDaemonReload=no")
    }

    async fn start(&self, service: &str) -> Result<(), InitError> {
        // A unit that failed too often refuses to start.
        self.forget_failure(service).await;
        self.run("start", &["start", "--no-block", &unit(service)], COMMAND_TIMEOUT).await
    }

    async fn stop(&self, service: &str, timeout: Duration) -> Result<(), InitError> {
        self.run("stop", &["stop", &unit(service)], timeout).await
    }

    async fn stop_ignoring_dependencies(&self, service: &str, timeout: Duration) -> Result<(), InitError> {
        self.run("stop", &["stop", "--job-mode=ignore-dependencies", &unit(service)], timeout).await
    }

    async fn abort(&self, service: &str, timeout: Duration) -> Result<(), InitError> {
        let mut stop = self.stop(service, timeout);
        let unit = unit(service);
        if let Ok(stopped) = tokio::time::timeout(ABORT_GRACE, &mut stop).await {
            return stopped;
        }
        // The process may have ended in the meantime. Only the result of the stop counts.
        let _ =
            exec::run("systemctl", &["kill", "--kill-who=main", "--signal=KILL", &unit], QUERY_TIMEOUT).await;
        stop.await?;
        self.forget_failure(service).await;
        Ok(())
    }

    async fn forget_failure(&self, service: &str) {
        // This fails for a unit that is not loaded, which has no failure either.
        let _ = exec::run("systemctl", &["reset-failed", &unit(service)], QUERY_TIMEOUT).await;
    }

    async fn reload_service(&self, service: &str) -> Result<(), InitError> {
        self.run("reload", &["reload", &unit(service)], COMMAND_TIMEOUT).await
    }

    async fn enable(&self, service: &str) -> Result<(), InitError> {
        self.run("enable", &["enable", &unit(service)], COMMAND_TIMEOUT).await?;
        sync_links(WANTS);
        Ok(())
    }

    async fn disable(&self, service: &str) -> Result<(), InitError> {
        self.run("disable", &["disable", &unit(service)], COMMAND_TIMEOUT).await?;
        sync_links(WANTS);
        Ok(())
    }

    async fn tail(&self, service: &str, lines: usize) -> Known<String> {
        let (unit, lines) = (unit(service), lines.to_string());
        // Select this boot by time rather than with `-b`, because in a container the sandbox sees another boot ID
        // than the journal has.
        let boot = clock::wall_seconds() - i64::try_from(clock::since_boot().as_secs()).unwrap_or(0);
        let since = format!("--since=@{}", boot.max(0));
        // Read in reverse, because with `--since` journalctl (seen in systemd 252) takes `-n` for the first lines.
        let args = ["-u", &unit, "-r", "-n", &lines, "-o", "cat", "--no-pager", "-q", &since];
        match exec::run("journalctl", &args, QUERY_TIMEOUT).await {
            Ok(out) if out.stdout.trim().is_empty() => Known::Absent,
            Ok(out) => {
                Known::Yes(out.stdout.lines().rev().fold(String::new(), |tail, line| tail + line + "\n"))
            }
            Err(error) => Known::unknown(format!("the journal of {unit}"), error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO: &str = include_str!("../../../../testdata/k3s/systemctl-show-debian12.txt");

    #[test]
    fn two_units_are_read_in_the_order_asked() {
        let states = parse_show(TWO, 2);
        let server = states[0].yes().unwrap();
        assert_eq!((server.active.as_str(), server.sub.as_str()), ("activating", "auto-restart"));
        assert_eq!((server.result.as_str(), server.restarts), ("exit-code", 17));
        assert!(server.enabled && server.is_up() && !server.is_down());
        assert_eq!(states[1], Known::Absent);
    }

    #[test]
    fn a_gated_unit_is_down_and_says_so() {
        let text = "LoadState=loaded\nActiveState=inactive\nSubState=dead\nResult=exec-condition\n";
        let states = parse_show(text, 1);
        let state = states[0].yes().unwrap();
        assert!(state.was_refused_by_gate() && state.is_down() && !state.enabled);
        // systemd 250 and older.
        let text = "LoadState=loaded\nActiveState=activating\nSubState=auto-restart\nResult=exec-condition\n";
        let states = parse_show(text, 1);
        let state = states[0].yes().unwrap();
        assert!(state.was_refused_by_gate() && state.is_down() && !state.is_up());
    }

    #[test]
    fn a_missing_answer_is_unknown_and_not_absent() {
        assert!(parse_show("", 1)[0].is_unknown());
        assert!(parse_show("ActiveState=active\n", 1)[0].is_unknown());
        assert!(parse_show("LoadState=loaded\n", 1)[0].is_unknown());
    }
}
