//! `muster upgrade muster`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use super::rollout::ServingServer;
use super::{DONE, runtime};
use crate::config::Flags;
use crate::core::{MusterRelease, MusterStage};
use crate::edge::{exec, fs};
use crate::engine::real::self_upgrade::{LARGEST, progress, store};
use crate::engine::requests;
use crate::k3s::release::{Arch, check_elf};

pub(super) fn begin(flags: &Flags, files: &[PathBuf]) -> anyhow::Result<u8> {
    let server = ServingServer::here(flags, "muster upgrade muster")?;
    let release =
        release(&server, files).map_err(|error| anyhow::anyhow!("{error:#}. Nothing was changed"))?;
    let version = release.version.clone();
    requests::leave(&server.settings.state_dir, &release.at(MusterStage::Fetching, ""))?;
    println!(
        "Every server gets Muster {version} now. They try it one at a time, and the agents follow. k3s keeps running."
    );
    println!("To see the progress: muster upgrade");
    Ok(DONE)
}

fn release(server: &ServingServer<'_>, files: &[PathBuf]) -> anyhow::Result<MusterRelease> {
    let state_dir = &server.settings.state_dir;
    let before = progress(state_dir, &server.record);
    if before.as_ref().is_some_and(|before| before.stage == MusterStage::Trial) {
        bail!("this server is trying a new Muster. Run the command again in three minutes");
    }
    let (mut programs, mut version) = (BTreeMap::new(), None);
    for file in files {
        let (arch, bytes) = read(file).with_context(|| file.display().to_string())?;
        ensure!(programs.insert(arch.to_string(), bytes).is_none(), "two files are for {arch}");
        if Some(arch) == Arch::here() {
            version = Some(version_of(file)?);
        }
    }
    let mut release = MusterRelease {
        number: before.map_or(0, |before| before.release.number).saturating_add(1),
        version: version.context("one of the files must be for the processor of this machine")?,
        cluster: server.cluster.clone(),
        sums: BTreeMap::new(),
    };
    if release.compared_to_own().is_lt() {
        bail!(
            "Muster {} is older than this one. To go back, run its muster up on each machine",
            release.version
        );
    }
    for (arch, bytes) in programs {
        release.sums.insert(arch, store(state_dir, &bytes)?);
    }
    Ok(release)
}

fn read(file: &Path) -> anyhow::Result<(Arch, Vec<u8>)> {
    let about = std::fs::metadata(file)?;
    ensure!(
        about.is_file() && about.len() <= LARGEST as u64,
        "this is not a file of at most {} MiB",
        LARGEST >> 20
    );
    let bytes = fs::read(file)?.unwrap_or_default();
    let arch = [Arch::Amd64, Arch::Arm64].into_iter().find(|arch| check_elf(&bytes, *arch).is_ok());
    Ok((
        arch.context(
            "this is not a program for x86-64 or arm64. Name the program itself, not an archive or a package",
        )?,
        bytes,
    ))
}

fn version_of(file: &Path) -> anyhow::Result<String> {
    let program = std::path::absolute(file)?.display().to_string();
    let output = runtime()?.block_on(exec::run(&program, &["--version"], Duration::from_secs(10)));
    let output = output.with_context(|| {
        format!("{program} does not run here. If it is not executable: chmod +x {program}")
    })?;
    let version = output.stdout.trim().strip_prefix("muster ").filter(|version| version.len() <= 40);
    version.map(str::to_owned).with_context(|| format!("{program} is not Muster"))
}
