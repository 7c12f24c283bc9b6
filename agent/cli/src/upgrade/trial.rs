//! The trial of a new Muster. The installed binary runs the new one (the candidate) as its child, and replaces
//! itself with it only after the child has proved healthy. So a crash, a power cut or a binary that does not start
//! all leave the old one installed, under any init system.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use muster_core::config::Settings;
use muster_core::types::{MusterProgress, MusterRelease, MusterStage, Phase};
use muster_k3s::program;
use muster_policies::muster_upgrade::trial::{MusterTrial, TrialStatus};
use muster_report::file::status_path;
use muster_sys::edge::{clock, fs};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::process::{Child, Command};

use muster_daemon::engine::requests;
use muster_drivers::muster_upgrade::read_stored_program;

const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CANDIDATE: &str = ".muster-next";

pub(crate) fn is_candidate() -> bool {
    std::env::current_exe().is_ok_and(|running| running.ends_with(CANDIDATE))
}

/// Runs the trial if one is due. True when the new program is installed, and the service must restart.
pub(crate) async fn run(settings: &Settings, feed_watchdog: fn()) -> bool {
    let progress = requests::read::<MusterProgress>(&settings.state_dir)
        .assume_absent("an unreadable file starts no trial, and is reported in the status");
    let Some(progress) = progress.filter(|progress| progress.stage == MusterStage::Trial) else {
        return false;
    };
    let installed = program("muster");
    let candidate = installed.with_file_name(CANDIDATE);
    if is_candidate() {
        return false; // This process is the one on trial, so it must not start a trial of its own.
    }

    let mut outcome = try_candidate(settings, &progress.release, &candidate, feed_watchdog).await;
    if outcome.is_ok() {
        outcome = fs::rename(&candidate, &installed).map_err(anyhow::Error::from);
    }
    let result = match outcome {
        Ok(()) => progress.release.into_progress(MusterStage::Done, /* cause */ ""),
        Err(error) => progress.release.into_progress(MusterStage::Failed, &format!("{error:#}")),
    };
    tracing::warn!("Muster {result}");

    let removed = fs::remove(&candidate).map_err(anyhow::Error::from);
    let saved = requests::save(&settings.state_dir, &result);
    if let Err(error) = removed.and(saved) {
        tracing::warn!(error = format!("{error:#}"), "the result of the trial was not saved");
    }
    result.stage == MusterStage::Done
}

/// Runs the candidate and watches its status file until the trial has a verdict. An error means that it failed.
async fn try_candidate(
    settings: &Settings,
    release: &MusterRelease,
    candidate: &Path,
    feed_watchdog: fn(),
) -> anyhow::Result<()> {
    let bytes =
        read_stored_program(&settings.state_dir, release).context("its file is missing or damaged")?;
    fs::write_atomic(candidate, &bytes, 0o755)?;
    drop(bytes);
    let status_file = status_path(&settings.run_dir);
    let status_before = read_status(&status_file);
    // Remove the old Muster's status, so that it is not taken for the candidate's.
    fs::remove(&status_file)?;
    let mut child = start(candidate)?;
    let mut trial = MusterTrial::new(clock::now(), trial_status(&status_before));
    let result = loop {
        feed_watchdog();
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut status = read_status(&status_file);
        match child.try_wait()? {
            // A clean exit is no failure: Muster exits when its token or its settings change, so start it again.
            Some(exit) if exit.success() => (child, status) = (start(candidate)?, Value::Null),
            Some(exit) => bail!("it ended with {exit}"),
            None => {}
        }
        if let Some(verdict) = trial.observe(clock::now(), trial_status(&status)) {
            break verdict.map_err(anyhow::Error::msg);
        }
    };
    stop(child).await?;
    result
}

/// Reads the status file as untyped JSON, because a newer binary may have written it.
fn read_status(status: &Path) -> Value {
    fs::known_json(status).assume_absent("without a status, Muster counts as not serving").unwrap_or_default()
}

fn trial_status(status: &Value) -> TrialStatus<'_> {
    let is_in = |phase: Phase| status["phase"] == phase.word();
    TrialStatus {
        serves: is_in(Phase::Serving),
        is_joining: status["certificate"].is_object() && (is_in(Phase::Joining) || is_in(Phase::Preparing)),
        hears_peers: status["peers"].as_array().into_iter().flatten().any(|peer| peer["live"] == true),
        written_unix: status["written_unix"].as_i64(),
        rule: status["why"][0]["rule"].as_str(),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the child is Muster itself: it needs this environment and this log"
)]
fn start(candidate: &Path) -> anyhow::Result<Child> {
    let mut command = Command::new(candidate);
    command.args(std::env::args_os().skip(1)).env_remove("NOTIFY_SOCKET").kill_on_drop(true);
    command.spawn().context("it does not start")
}

/// Stops the child, and gives it time to hand the floating address over.
async fn stop(mut child: Child) -> anyhow::Result<()> {
    if let Some(id) = child.id() {
        kill(Pid::from_raw(id.try_into()?), Signal::SIGTERM)?;
    }
    if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        child.kill().await?;
    }
    Ok(())
}
