//! Deletes old data that rejoins, repairs and recoveries have moved aside. A directory is deleted only if a marker
//! file in it says that other servers hold the same data (`decide/redundant.rs` decides that). The marker names a
//! `Branch`, which is one cluster between two quorum recoveries, and counts only for that branch.
//! The logs and snapshot copies of old recoveries are deleted, too, and so are unused k3s binaries (`programs`).

mod programs;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::ledger::Branch;
use muster_core::types::Known;
use muster_k3s::Paths;
use muster_k3s::data::discard::resolved;
use muster_k3s::data::reset::kept_snapshots_directory;
use muster_policies::pruning::{Prune, PruneStep, Pruning, find_deletable, manages_binaries};
use muster_sys::edge::fs::mounts::Mounts;
use muster_sys::edge::{clock, fs};
use tokio::task::spawn_blocking;

use self::programs::ProgramSearch;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::marker::{MARK, Mark, list_discarded};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

/// How long the newest redundant directory is kept, so that an operator can investigate.
const KEEP_SECONDS: i64 = 30 * 86_400;
/// The logs and snapshots of this many quorum recoveries are kept.
const KEPT_RECOVERIES: u64 = 2;
const INTERVAL: Duration = Duration::from_secs(3_600);
/// The prefix of the snapshots that k3s takes and prunes by itself.
const SCHEDULED_SNAPSHOT_PREFIX: &str = "etcd-snapshot-";
/// The entries of `server/db` that every server has.
const USUAL_IN_DB: [&str; 5] = ["etcd", "etcd-tmp", "snapshots", ".metadata", MARK];

fn names(directory: &Path) -> anyhow::Result<Vec<String>> {
    Ok(fs::known_names(directory).into_result()?.unwrap_or_default())
}

/// Whether a directory has something that other servers may lack: a manual snapshot, an earlier database, or the
/// key of a root CA.
fn has_unique_files(directory: &Path, paths: &Paths) -> anyhow::Result<bool> {
    // If `server/db` is on a disk of its own, its content is moved aside on that disk. `directory` is then inside
    // `server/db`, and is itself the old `db`.
    let is_old_db = resolved(&paths.data_dir.join("server/db"))?.as_deref() == directory.parent();
    let db = if is_old_db { directory.to_owned() } else { directory.join("server/db") };
    let is_root_ca = |name: &String| name.starts_with("root-ca") || name.starts_with("intermediate-ca");

    Ok(names(&db)?.iter().any(|name| !USUAL_IN_DB.contains(&name.as_str()))
        || names(&db.join("snapshots"))?.iter().any(|name| !name.starts_with(SCHEDULED_SNAPSHOT_PREFIX))
        || names(&directory.join("server/tls"))?.iter().any(is_root_ca))
}

/// Empties a directory, except for the encryption keys for Secrets, which are small and may be unique to it.
fn delete_directory(directory: &Path) -> anyhow::Result<()> {
    let server = directory.join("server");
    let has_keys = names(&server.join("cred"))?.iter().any(|name| name.starts_with("encryption-config"));
    delete_entries(&server, if has_keys { &["cred"] } else { &[] })?;
    delete_entries(directory, if has_keys { &[MARK, "server"] } else { &[MARK] })?;

    // The marker is deleted last, so that the next round finishes the job after a crash.
    fs::remove(&directory.join(MARK))?;
    if !has_keys {
        fs::remove_directory(directory)?;
    }
    Ok(())
}

/// Does nothing if `directory` is or may be a symbolic link, so that nothing outside the old data is deleted.
fn delete_entries(directory: &Path, except: &[&str]) -> anyhow::Result<()> {
    if !fs::known_link(directory).is_absent() {
        return Ok(());
    }

    for name in names(directory)?.iter().filter(|name| !except.contains(&name.as_str())) {
        let path = directory.join(name);
        match fs::known_entry(&path).into_result()? {
            Some(entry) if entry.is_dir() => fs::remove_tree(&path)?,
            _ => fs::remove(&path)?,
        }
    }
    Ok(())
}

#[derive(Clone)]
struct Pruner {
    paths: Paths,
    branch: Branch,
}

impl Pruner {
    /// The directories that may be deleted now.
    fn find_discarded(&self, mounts: &Mounts, now_unix: i64) -> anyhow::Result<Vec<PathBuf>> {
        let mut redundant = Vec::new();
        for directory in list_discarded(&self.paths.data_dir)? {
            if let Known::Yes(mark) = fs::known_json::<Mark>(&directory.join(MARK))
                && mark.branch == self.branch
            {
                redundant.push((mark.moved_unix, directory));
            }
        }

        let newest = redundant.iter().map(|(moved_at, _)| *moved_at).max();
        let mut due = Vec::new();
        for (moved_at, directory) in redundant {
            let is_kept = Some(moved_at) == newest && now_unix - moved_at < KEEP_SECONDS;
            let has_mount = mounts.points().any(|point| point.starts_with(&directory));
            if !is_kept && !has_mount && !has_unique_files(&directory, &self.paths)? {
                due.push(directory);
            }
        }
        Ok(due)
    }

    /// The logs of all but the last recoveries, with their numbers.
    fn find_recoveries(&self) -> anyhow::Result<Vec<(u64, PathBuf)>> {
        let old = 1..=self.branch.recovery.saturating_sub(KEPT_RECOVERIES);
        let find = |name: String| {
            let number = name.strip_prefix("recovery-")?.split_once('-')?.0.parse::<u64>().ok()?;
            old.contains(&number).then(|| (number, self.paths.state_dir.join(name)))
        };

        Ok(names(&self.paths.state_dir)?.into_iter().filter_map(find).collect())
    }

    /// Deletes a recovery's log, and its copies of k3s's scheduled snapshots.
    fn delete_recovery(&self, number: u64, log: &Path, mounts: &Mounts) -> anyhow::Result<()> {
        let Some(data) = resolved(&self.paths.data_dir)? else { return Ok(()) };

        let copies = kept_snapshots_directory(&data, number, mounts.is_file_system_root(&data));
        for snapshot in names(&copies)?.iter().filter(|name| name.starts_with(SCHEDULED_SNAPSHOT_PREFIX)) {
            fs::remove(&copies.join(snapshot))?;
        }
        // Remove the directory and its parent. That fails, as it should, if they are not empty.
        let _ = copies.ancestors().take(2).try_for_each(fs::remove_directory);
        Ok(fs::remove(log)?)
    }

    fn find_due(&self, mounts: &Mounts, now_unix: i64) -> anyhow::Result<Vec<PathBuf>> {
        let logs = self.find_recoveries()?.into_iter().map(|(_, log)| log);

        Ok(self.find_discarded(mounts, now_unix)?.into_iter().chain(logs).collect())
    }

    /// Deletes those of the `admitted` paths that still qualify for deletion.
    fn delete(&self, admitted: &[PathBuf], mounts: &Mounts, now_unix: i64) -> anyhow::Result<()> {
        for directory in self.find_discarded(mounts, now_unix)?.iter().filter(|path| admitted.contains(path))
        {
            delete_directory(directory)?;
            tracing::info!(path = %directory.display(), "deleted old data that the cluster also holds");
        }

        for (number, log) in self.find_recoveries()?.iter().filter(|(_, log)| admitted.contains(log)) {
            self.delete_recovery(*number, log, mounts)?;
        }
        Ok(())
    }
}

fn read_mounts() -> anyhow::Result<Mounts> {
    Mounts::now().into_result()?.context("the kernel lists no file systems")
}

impl Sensor for Pruner {
    type Reading = Option<Prune>;
    const DELAY: Duration = Duration::from_secs(60);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let pruner = self.clone();
        match spawn_blocking(move || pruner.find_due(&read_mounts()?, clock::wall_seconds())).await {
            Ok(Ok(paths)) => {
                output.publish((!paths.is_empty()).then(|| Prune { branch: self.branch.clone(), paths }));
            }
            Ok(Err(error)) => tracing::warn!("old data could not be listed: {error:#}"),
            Err(_panic) => {}
        }
        INTERVAL
    }
}

pub(super) struct PruningDriver {
    probe: Probe<Pruner>,
    /// The branch for which the probe runs.
    branch: Option<Branch>,
    programs: Probe<ProgramSearch>,
}

impl Driver for PruningDriver {
    type Feature = Pruning;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { probe: Probe::new(context.wake), branch: None, programs: Probe::new(context.wake) }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> Pruning {
        Pruning { due: self.probe.get(tick.now), has_unused_binaries: self.programs.get(tick.now) }
    }

    fn update_sensors(&mut self, seen: View<'_, Pruning>, context: &Context<'_>) {
        let search = || ProgramSearch { data_dir: context.k3s().paths.data_dir.clone() };
        self.programs.run_if(manages_binaries(seen), search);

        let branch = find_deletable(seen);
        if branch != self.branch {
            self.probe.stop();
            self.branch.clone_from(&branch);
        }
        if let Some(branch) = branch {
            self.probe.run(|| Pruner { paths: context.k3s().paths.clone(), branch });
        }
    }

    async fn perform(
        &mut self,
        step: Admitted<PruneStep>,
        _: View<'_, Pruning>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let data = match step.into_inner() {
            PruneStep::DeleteData(data) => data,
            PruneStep::DeletePrograms => {
                let deletion = programs::delete_unused(controls.k3s().paths.data_dir.clone());
                let clear_reading =
                    |driver: &mut Self, ()| driver.programs.output.amend(|has_unused| *has_unused = false);
                return Ok(controls.start_job(deletion, clear_reading));
            }
        };

        let pruner = Pruner { paths: controls.k3s().paths.clone(), branch: data.branch };
        let delete = move || pruner.delete(&data.paths, &read_mounts()?, clock::wall_seconds());
        let deletion = async { spawn_blocking(delete).await?.context("old data could not be deleted") };
        Ok(controls.start_job(deletion, |driver: &mut Self, ()| driver.probe.output.amend(|due| *due = None)))
    }
}

#[cfg(test)]
mod stories;

#[cfg(test)]
mod tests;
