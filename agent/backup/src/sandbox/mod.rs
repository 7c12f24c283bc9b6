//! Starts k3s in a sandbox, for a drill or a rehearsal.
//!
//! The sandbox is a systemd service with its own network, mounts and limits. It cannot reach the cluster, because the
//! restored copy would take over load balancers and volumes. Its data has every secret, so it is deleted at the end.

pub mod count;
pub(crate) mod failure;
mod files;
pub(crate) mod flags;
mod k3s_config;
mod limits;
mod load;
pub(crate) mod lock;
pub(crate) mod timeouts;
pub(crate) mod unit;
mod watch;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use muster_core::config::Settings;
use muster_sys::edge::systemd::{Init, InitKind};
use muster_sys::edge::{clock, fs};
use tokio::task::spawn_blocking;

use self::failure::{MachineTooBusy, SandboxFailure, bad_backup};
use self::files::{SandboxData, unpack, write_sandbox_files};
use self::load::Load;
use self::timeouts::{find_drill_timeout, find_rehearsal_timeout};
use self::unit::service;
use self::watch::start_and_count;
use crate::Finder;
use crate::rehearsal::Rehearsal;

/// The backup on which a sandbox starts.
#[derive(Clone, Copy)]
pub(crate) struct Backup<'a> {
    pub(crate) finder: &'a Finder,
    pub(crate) id: &'a str,
    pub(crate) peers: &'a [SocketAddr],
}

/// Runs a drill, or the `rehearsal` if there is one, and cleans up. Returns the number of objects counted.
pub(crate) async fn run_in_sandbox(
    settings: &Settings,
    backup: Option<Backup<'_>>,
    init: &dyn Init,
    rehearsal: Option<&Rehearsal>,
) -> Result<u64, SandboxFailure> {
    if init.kind() != InitKind::Systemd {
        return Err(anyhow!("the sandbox needs systemd").into());
    }
    let sandbox = settings.state_dir.join(if rehearsal.is_some() { "rehearsal" } else { "drill" });
    // An interrupted command leaves its sandbox running. There may be no such unit.
    let _ = init.stop(service(rehearsal), Duration::from_secs(30)).await;
    let outcome = prepare_and_run(settings, backup, init, &sandbox, rehearsal).await;
    let stopped = init.stop(service(rehearsal), Duration::from_secs(30)).await;
    // Stopping the unit while it still counts objects fails it, and systemd would then call the machine degraded.
    init.forget_failure(service(rehearsal)).await;
    fs::remove_tree(&sandbox)?;
    let objects = outcome?;
    stopped?;
    Ok(objects)
}

async fn prepare_and_run(
    settings: &Settings,
    backup: Option<Backup<'_>>,
    init: &dyn Init,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
) -> Result<u64, SandboxFailure> {
    let rehearsal_timeout = rehearsal.map(|_| find_rehearsal_timeout(settings));
    let id = backup.map_or("none", |backup| backup.id);
    let start_line =
        format!("k3s starts on backup {id}, {} ms after the boot", clock::since_boot().as_millis());
    fs::remove_tree(sandbox)?;
    fs::create_directory(sandbox, 0o700)?;
    let found = match backup {
        Some(backup) => Some((backup.finder.clone(), find_file(backup, sandbox, rehearsal).await?)),
        None => None,
    };
    let write_files = {
        let (settings, sandbox) = (settings.clone(), sandbox.to_owned());
        let (rehearsal, start_line) = (rehearsal.cloned(), start_line.clone());
        move || {
            let data = match found {
                Some((finder, file)) => unpack(&settings, &finder, &file, &sandbox, rehearsal.as_ref())?,
                None => SandboxData::empty()?,
            };
            write_sandbox_files(&settings, data, &sandbox, rehearsal.as_ref(), &start_line)
        }
    };
    let free_mib = spawn_blocking(write_files).await??;
    // A drill's timeout depends on the snapshot, which has only now been written.
    let timeout = rehearsal_timeout.unwrap_or_else(|| find_drill_timeout(sandbox));
    init.reload().await?;
    tracing::info!(id, free_mib, "a backup is tried in a sandbox");

    let load = Load::read();
    match start_and_count(init, sandbox, rehearsal, &start_line, timeout, free_mib).await {
        // Only a drill checks the load, because a rehearsal's control run already reveals a slow machine.
        Err(SandboxFailure::Bad(cause)) if rehearsal.is_none() && Load::read().was_starved_since(&load) => {
            Err(MachineTooBusy(cause).into())
        }
        result => result,
    }
}

/// The path of the backup's file, which is fetched into `sandbox` if necessary.
async fn find_file(
    Backup { finder, id, peers }: Backup<'_>,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
) -> Result<PathBuf, SandboxFailure> {
    if rehearsal.is_some() {
        return Ok(finder.find(id, peers, sandbox).await?);
    }
    // A drill prefers a remote copy, because a restore after a disaster depends on those. It fails if it finds no copy.
    finder.find_preferring_remote(id, peers, sandbox).await.map_err(bad_backup)
}
