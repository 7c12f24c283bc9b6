//! Terminates the pods of a machine whose k3s is stopped, and confirms that none of their processes is left.
//!
//! Muster's sandboxed unit may not signal another user's process, and its unmounts do not reach the host. So a
//! transient systemd unit does the work.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::types::chain;
use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::systemd::{Init, InitKind};
use muster_sys::edge::{clock, exec};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::pod_processes::{PodProcess, Pods, ProcessKind, Tracker};
use super::{pod_mounts, pod_network};
use crate::config::render::{DEFAULT_SHUTDOWN_GRACE, without_variables};

const SERVICE: &str = "muster-end-pods";
/// A cache of the grace periods in seconds, by pod UID. It is needed because neither the API nor containerd
/// answers during a repair.
const GRACE_FILE: &str = "pod-grace.json";
const LONGEST_GRACE: Duration = Duration::from_secs(3_600);
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub enum EndPodsError {
    #[error("it is unknown whether pods still run")]
    Unknown(#[from] FsError),
    #[error("process {} ({}) of a pod has not exited", .0.pid, .0.name)]
    StillRuns(PodProcess),
}

pub struct GracePeriods {
    seconds: BTreeMap<String, u64>,
    fallback: Duration,
}

impl GracePeriods {
    pub fn fixed(period: Duration) -> Self {
        Self { seconds: BTreeMap::new(), fallback: period }
    }

    fn load(run_dir: &Path) -> Self {
        let saved = fs::known_json(&run_dir.join(GRACE_FILE))
            .assume_absent("pods then get the grace period of a node shutdown");
        Self { seconds: saved.unwrap_or_default(), fallback: DEFAULT_SHUTDOWN_GRACE }
    }

    pub fn save(run_dir: &Path, seconds: &BTreeMap<String, u64>) {
        if Self::load(run_dir).seconds != *seconds
            && let Err(error) = fs::write_json(&run_dir.join(GRACE_FILE), seconds)
        {
            tracing::debug!(error = %chain(&error), "the pods' grace periods were not saved");
        }
    }

    fn period_of(&self, process: &PodProcess) -> Duration {
        let seconds = process.pod_uid.as_ref().and_then(|uid| self.seconds.get(uid));
        seconds.map_or(self.fallback, |seconds| Duration::from_secs(*seconds).min(LONGEST_GRACE))
    }
}

/// Sends SIGTERM to each container, and SIGKILL after its grace period. Shims and pause processes (`Support`) are
/// killed last.
pub async fn end_processes(pods: Pods, grace: &GracePeriods) -> Result<(), EndPodsError> {
    let mut tracker = Tracker::new(Path::new("/"), pods);
    let started_at = clock::now();
    let mut running = tracker.list_running()?;
    let longest_grace = running.iter().map(|process| grace.period_of(process)).max().unwrap_or_default();

    for process in running.iter().filter(|process| process.kind == ProcessKind::Main) {
        send_signal(process, Signal::SIGTERM);
    }

    while let Some(survivor) = choose_survivor_to_report(&running) {
        let waited = clock::now() - started_at;
        if waited > longest_grace + KILL_TIMEOUT {
            return Err(EndPodsError::StillRuns(survivor.clone()));
        }

        let have_containers_ended = running.iter().all(|process| process.kind == ProcessKind::Support);
        for process in &running {
            let is_due = match process.kind {
                ProcessKind::Support => have_containers_ended,
                ProcessKind::Main | ProcessKind::Child => waited >= grace.period_of(process),
            };
            if is_due {
                send_signal(process, Signal::SIGKILL);
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        running = tracker.list_running()?;
    }
    Ok(())
}

/// Prefers a container's process to a shim or pause process. `None` if nothing runs.
fn choose_survivor_to_report(running: &[PodProcess]) -> Option<&PodProcess> {
    running.iter().find(|process| process.kind != ProcessKind::Support).or(running.first())
}

fn send_signal(process: &PodProcess, signal: Signal) {
    // Only the next list shows whether the process has ended, whatever this call returns.
    let _ = kill(Pid::from_raw(process.pid), signal);
}

/// The work of the transient unit, and its command line.
#[derive(Debug, Clone, clap::Args)]
pub struct EndPods {
    /// Directory of k3s's data.
    #[arg(long)]
    pub k3s_data_dir: PathBuf,
    /// Directory with the pods' grace periods.
    #[arg(long)]
    pub grace_dir: PathBuf,
    /// Also free the pods' mounts, addresses and rules, because containerd will not know them.
    #[arg(long)]
    pub clean_up: bool,
}

impl EndPods {
    /// Succeeds only if no process of any pod is left.
    pub async fn run_and_confirm(&self, init: &dyn Init) -> Result<(), EndPodsError> {
        let mut tracker = Tracker::new(Path::new("/"), Pods::All);
        // Register the processes now, because one that is exiting can no longer be recognised by its cgroup.
        tracker.list_running()?;

        let attempt = match init.kind() {
            InitKind::Systemd => self.run_outside_sandbox(init).await,
            InitKind::OpenRc => self.run_here().await,
        };
        if let Err(error) = attempt {
            tracing::warn!("the pods were not stopped or cleaned up completely: {error:#}");
        }

        match choose_survivor_to_report(&tracker.list_running()?) {
            Some(survivor) => Err(EndPodsError::StillRuns(survivor.clone())),
            None => Ok(()),
        }
    }

    pub async fn run_here(&self) -> anyhow::Result<()> {
        end_processes(Pods::All, &GracePeriods::load(&self.grace_dir)).await?;

        if self.clean_up {
            let released = pod_network::release_all(Path::new("/"), &self.k3s_data_dir).await;
            // Unmount even if that failed, but only containerd's mounts. The kubelet's volumes stay for the new
            // containers.
            pod_mounts::unmount(|point| {
                point.parent().is_some_and(|parent| parent.starts_with("/run/k3s/containerd"))
            })?;
            released?;
        }
        Ok(())
    }

    async fn run_outside_sandbox(&self, init: &dyn Init) -> anyhow::Result<()> {
        // Stop the unit of an earlier attempt. This usually fails, as one is left only if Muster restarted during it.
        let _ = init.stop(SERVICE, KILL_TIMEOUT).await;

        let unit = format!("--unit={SERVICE}");
        // Run this very binary, because an upgrade may have replaced the file with another version.
        let program = format!("/proc/{}/exe", std::process::id());
        let data_dir = without_variables(&format!("--k3s-data-dir={}", self.k3s_data_dir.display()));
        let grace_dir = without_variables(&format!("--grace-dir={}", self.grace_dir.display()));
        let mut arguments = vec![
            "--quiet",
            "--collect",
            &unit,
            "--description=Muster ends the pods before a repair",
            // Unlike `--wait`, this waits without D-Bus.
            "--property=Type=oneshot",
            // The unit must not outlive a start of k3s, or it would kill the new pods.
            "--property=Conflicts=k3s.service k3s-agent.service",
            "--",
            &program,
            "end-pods",
            &data_dir,
            &grace_dir,
        ];
        if self.clean_up {
            arguments.push("--clean-up");
        }

        exec::run("systemd-run", &arguments, LONGEST_GRACE + CLEANUP_TIMEOUT).await?;
        Ok(())
    }
}
