//! `muster upgrade muster`: checks the new binaries, stores them on this server, and asks the cluster to upgrade.
//! The other machines fetch their binary from the servers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Follow, Wait, follow_with_ticket, reserve_stdout};
use muster_client::cli::runtime;
use muster_core::decide::admission::{Operation, requirements};
use muster_core::order::rollout::{awaited_machines, list_at_stage, read_muster_upgrade};
use muster_core::types::version::{explain_too_old, is_supported};
use muster_core::types::{MusterProgress, MusterRelease, MusterStage, listed};
use muster_k3s::release::{Arch, check_elf};
use muster_sys::edge::{exec, fs};

use super::SEE_PROGRESS;
use crate::rollout::{ServingServer, require_admission};
use muster_daemon::engine::requests;
use muster_drivers::muster_upgrade::{MAX_PROGRAM_BYTES, read_progress, save_program};

pub(crate) fn begin(ctx: &Invocation, files: &[PathBuf], wait: Wait) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    let server = ServingServer::here(ctx, "muster upgrade muster")?;
    require_admission(&server.status, Operation::UpgradeMuster)?;
    let state_dir = &server.settings.state_dir;
    let nothing_changed = |error: anyhow::Error| anyhow!("{error:#}. Nothing was changed");

    let last_upgrade = read_progress(state_dir, &server.record);
    let binaries = check_binaries(files).map_err(nothing_changed)?;
    let last_stage = last_upgrade.as_ref().map(|upgrade| upgrade.stage);
    // This fails while the last upgrade is still on trial here.
    requirements::muster_upgrade(last_stage).map_err(anyhow::Error::msg).map_err(nothing_changed)?;

    let last_number = last_upgrade.as_ref().map_or(0, |upgrade| upgrade.release.number);
    let mut release = MusterRelease {
        number: last_number.saturating_add(1),
        version: binaries.version,
        cluster: server.cluster.clone(),
        sums: BTreeMap::new(),
    };

    // The operator downgrades each machine by hand. This command only stops the servers from offering the newer
    // release, which new machines would otherwise still fetch.
    if release.compare_to_running_version().is_lt() {
        let withdrawn = withdraw_release(state_dir, read_progress(state_dir, &server.record))?;
        bail!("{}", explain_downgrade(&release.version, withdrawn.as_ref()));
    }

    for (arch, bytes) in binaries.by_arch {
        let sum = save_program(state_dir, &bytes).map_err(|error| nothing_changed(error.into()))?;
        release.sums.insert(arch, sum);
    }
    roll_out(ctx, state_dir, &release, wait)
}

/// Asks the cluster to upgrade to `release`, and follows the progress.
fn roll_out(ctx: &Invocation, state_dir: &Path, release: &MusterRelease, wait: Wait) -> anyhow::Result<u8> {
    requests::submit(state_dir, &release.clone().into_progress(MusterStage::Fetching, /* cause */ ""))?;
    paragraph!(
        "Every server gets Muster {} now. They try it one at a time, and the agents follow. k3s keeps running.",
        release.version
    );
    follow(ctx, release, wait)
}

pub(crate) fn follow(ctx: &Invocation, release: &MusterRelease, wait: Wait) -> anyhow::Result<u8> {
    let ticket = Ticket::UpgradeMuster(release.clone());
    let mut machines = Vec::new();
    let answer = follow_with_ticket(ctx, Follow { wait, ..Follow::default() }, &ticket, &mut |status| {
        machines = awaited_machines(status);
        read_muster_upgrade(status, release)
    })?;

    let done = match &list_at_stage(&machines, release, MusterStage::Skipped)[..] {
        [] => format!("Done: every machine that answers runs Muster {}.", release.version),
        skipped => format!("Done, except on {}. Upgrade Muster there as you installed it.", listed(skipped)),
    };
    Ok(answer.conclude(&done, SEE_PROGRESS))
}

/// Submits a request that cancels the last upgrade's release. Returns that release, or `None` if none was on offer.
fn withdraw_release(
    state_dir: &Path,
    last_upgrade: Option<MusterProgress>,
) -> anyhow::Result<Option<MusterRelease>> {
    let Some(MusterProgress { release, .. }) = last_upgrade else { return Ok(None) };
    if release.is_cancellation() {
        return Ok(None);
    }
    requests::submit(state_dir, &release.cancellation().into_progress(MusterStage::Done, /* cause */ ""))?;
    Ok(Some(release))
}

fn explain_downgrade(older: &str, withdrawn: Option<&MusterRelease>) -> String {
    let advice =
        format!("Muster {older} is older than this one. To go back, run its muster up on each machine");
    let Some(withdrawn) = withdrawn else { return advice };
    format!(
        "{advice}. New machines no longer fetch Muster {} from the servers. \
         To undo that, run this command with that binary",
        withdrawn.version
    )
}

struct Binaries {
    /// The version that the binary for this machine's CPU architecture reports.
    version: String,
    by_arch: BTreeMap<String, Vec<u8>>,
}

/// Reads the binaries, and runs the one for this machine's CPU architecture to check that it suits the cluster.
fn check_binaries(files: &[PathBuf]) -> anyhow::Result<Binaries> {
    let mut by_arch = BTreeMap::new();
    let mut version = None;
    for file in files {
        let (arch, bytes) = read_binary(file).with_context(|| file.display().to_string())?;
        ensure!(by_arch.insert(arch.to_string(), bytes).is_none(), "two files are for {arch}");
        if Some(arch) == Arch::here() {
            let program = std::path::absolute(file)?.display().to_string();
            let found = version_of(&program)?;
            check_compatibility(&program, &found).with_context(|| {
                format!("{} (Muster {found}) cannot run this cluster. Do not install it", file.display())
            })?;
            version = Some(found);
        }
    }
    let version = version.context("one of the files must be for this machine's CPU architecture")?;
    Ok(Binaries { version, by_arch })
}

fn read_binary(file: &Path) -> anyhow::Result<(Arch, Vec<u8>)> {
    let metadata = fs::known_metadata(file).required("there is no such file")?;
    ensure!(
        metadata.is_file() && metadata.len() <= MAX_PROGRAM_BYTES as u64,
        "this is not a file of at most {} MiB",
        MAX_PROGRAM_BYTES >> 20
    );
    let bytes = fs::read(file)?.unwrap_or_default();
    let arch = [Arch::Amd64, Arch::Arm64].into_iter().find(|arch| check_elf(&bytes, *arch).is_ok());
    let wrong_format =
        "this is not a binary for x86-64 or arm64. Pass the binary itself, not an archive or a package";
    Ok((arch.context(wrong_format)?, bytes))
}

fn run_binary(program: &str, args: &[&str]) -> anyhow::Result<exec::Output> {
    Ok(runtime()?.block_on(exec::run(program, args, Duration::from_secs(10)))?)
}

fn version_of(program: &str) -> anyhow::Result<String> {
    let output = run_binary(program, &["--version"]).with_context(|| {
        format!("{program} does not run here. If it is not executable: chmod +x {program}")
    })?;
    let version = output.stdout.lines().next().and_then(|line| line.trim().strip_prefix("muster "));
    let version = version.filter(|version| version.len() <= 40);
    version.map(str::to_owned).with_context(|| format!("{program} is not Muster"))
}

fn check_compatibility(program: &str, version: &str) -> anyhow::Result<()> {
    if !is_supported(Some(version)) {
        bail!("{}", explain_too_old("it").detail);
    }
    let shown = run_binary(program, &["config", "show"]);
    shown.map(drop).context("it refuses the configuration of this machine, or the cluster's settings")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_from_before_the_previous_release_is_refused() {
        let refusal = check_compatibility("/bin/true", "0.7.0").unwrap_err().to_string();
        assert!(refusal.starts_with("it is older than 0.8.0"), "{refusal}");
        check_compatibility("/bin/true", "0.8.0").unwrap();
    }

    #[test]
    fn going_back_withdraws_the_release_that_new_machines_fetch() {
        let state = tempfile::tempdir().unwrap();
        let saved = || requests::read::<MusterProgress>(state.path()).yes().cloned();
        let go_back =
            |last| explain_downgrade("0.8.0", withdraw_release(state.path(), last).unwrap().as_ref());
        assert!(!go_back(None).contains("New machines"));
        assert_eq!(saved(), None);

        let cluster = muster_core::types::ClusterId::from_digest(&[1; 32]);
        let release =
            MusterRelease { number: 4, version: "9.0.0".to_owned(), cluster, sums: BTreeMap::new() };
        let said = go_back(Some(release.clone().into_progress(MusterStage::Done, "")));
        assert!(said.contains("no longer fetch Muster 9.0.0"));

        let withdrawn = saved().unwrap();
        assert!(withdrawn.release > release && withdrawn.release.is_cancellation());
        go_back(saved());
        assert_eq!(saved(), Some(withdrawn));
    }
}
