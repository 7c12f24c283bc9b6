//! Bounds the data that rejoins, repairs and recoveries leave on the disk. `decide/redundant.rs` says which of it
//! may go, and a mark in each such directory remembers that. A directory without the mark stays.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::Real;
use super::tasks::{Output, Sensor};
use crate::decide::{Act, Observed, redundant};
use crate::edge::fs::mounts::Mounts;
use crate::edge::{clock, fs};
use crate::k3s::Paths;
use crate::k3s::data::discard::resolved;
use crate::k3s::data::reset::kept_snapshots;
use crate::ledger::Lineage;
use crate::report::discarded;
use crate::types::{Known, lock};

const MARK: &str = "muster-redundant.json";
/// How long the newest redundant data stays, for a person who looks for the cause.
const KEEP_SECONDS: i64 = 30 * 86_400;
const KEPT_RECOVERIES: u64 = 2;
const INTERVAL: Duration = Duration::from_secs(3_600);
/// The prefix of the snapshots that k3s takes and prunes by itself.
const SCHEDULED: &str = "etcd-snapshot-";
/// The entries of `server/db` that every server has.
const USUAL_IN_DB: [&str; 5] = ["etcd", "etcd-tmp", "snapshots", ".metadata", MARK];

#[derive(Serialize, Deserialize)]
struct Mark {
    lineage: Lineage,
    moved_unix: i64,
}

fn names(directory: &Path) -> anyhow::Result<Vec<String>> {
    Ok(fs::known_names(directory).into_result()?.unwrap_or_default())
}

fn list_discarded(data_dir: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    let data = resolved(data_dir)?.context("k3s has no data directory")?;
    let mut found = BTreeSet::new();
    for aside in discarded::find(&data)? {
        // A link is a person's work.
        if fs::known_link(&aside.path).is_absent() {
            found.extend(resolved(&aside.path)?);
        }
    }
    Ok(found)
}

/// Marks the directories that one step creates. After a crash in between they stay without a mark.
pub(super) struct Marker {
    data_dir: PathBuf,
    before: BTreeSet<PathBuf>,
    mark: Mark,
}

impl Marker {
    pub(super) fn before_step(data_dir: &Path, lineage: Lineage, now_unix: i64) -> Option<Self> {
        let before = list_discarded(data_dir).ok()?;
        Some(Self { data_dir: data_dir.to_owned(), before, mark: Mark { lineage, moved_unix: now_unix } })
    }

    pub(super) fn mark_new_directories(self) -> anyhow::Result<()> {
        for directory in list_discarded(&self.data_dir)?.difference(&self.before) {
            fs::write_json(&directory.join(MARK), &self.mark)?;
        }
        Ok(())
    }
}

/// Whether it has something that other servers may lack: a snapshot that a person took, an earlier database, or
/// the key of a root CA.
fn has_unique_files(directory: &Path, paths: &Paths) -> anyhow::Result<bool> {
    // A database on a disk of its own is moved aside there.
    let is_database = resolved(&paths.data_dir.join("server/db"))?.as_deref() == directory.parent();
    let db = if is_database { directory.to_owned() } else { directory.join("server/db") };
    let is_root_ca = |name: &String| name.starts_with("root-ca") || name.starts_with("intermediate-ca");

    Ok(names(&db)?.iter().any(|name| !USUAL_IN_DB.contains(&name.as_str()))
        || names(&db.join("snapshots"))?.iter().any(|name| !name.starts_with(SCHEDULED))
        || names(&directory.join("server/tls"))?.iter().any(is_root_ca))
}

/// Deletes everything but the keys for Secrets, which are small and may have differed from those of the others.
fn delete_directory(directory: &Path) -> anyhow::Result<()> {
    let server = directory.join("server");
    let has_keys = names(&server.join("cred"))?.iter().any(|name| name.starts_with("encryption-config"));
    delete_entries(&server, if has_keys { &["cred"] } else { &[] })?;
    delete_entries(directory, if has_keys { &[MARK, "server"] } else { &[MARK] })?;

    // The mark goes last, so that the next round finishes after a crash.
    fs::remove(&directory.join(MARK))?;
    if !has_keys {
        fs::remove_directory(directory)?;
    }
    Ok(())
}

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
pub(super) struct Pruner {
    pub(super) paths: Paths,
    pub(super) lineage: Lineage,
}

impl Pruner {
    fn prune_discarded(&self, mounts: &Mounts, now_unix: i64) -> anyhow::Result<()> {
        let mut redundant = Vec::new();
        for directory in list_discarded(&self.paths.data_dir)? {
            if let Known::Yes(mark) = fs::known_json::<Mark>(&directory.join(MARK))
                && mark.lineage == self.lineage
            {
                redundant.push((mark.moved_unix, directory));
            }
        }

        let newest = redundant.iter().map(|(moved, _)| *moved).max();
        for (moved, directory) in redundant {
            let is_kept = Some(moved) == newest && now_unix - moved < KEEP_SECONDS;
            let has_mount = mounts.points().any(|point| point.starts_with(&directory));
            if is_kept || has_mount || has_unique_files(&directory, &self.paths)? {
                continue;
            }
            delete_directory(&directory)?;
            tracing::info!(path = %directory.display(), "deleted old data that the cluster also holds");
        }
        Ok(())
    }

    /// Deletes the logs and the copies of k3s's scheduled snapshots of all but the last recoveries.
    fn prune_recoveries(&self, mounts: &Mounts) -> anyhow::Result<()> {
        let Some(data) = resolved(&self.paths.data_dir)? else { return Ok(()) };
        let old = 1..=self.lineage.recovery.saturating_sub(KEPT_RECOVERIES);

        for name in names(&self.paths.state_dir)? {
            let number =
                name.strip_prefix("recovery-").and_then(|rest| rest.split_once('-')?.0.parse::<u64>().ok());
            let Some(number) = number.filter(|number| old.contains(number)) else { continue };

            let copies = kept_snapshots(&data, number, mounts.begins(&data));
            for snapshot in names(&copies)?.iter().filter(|name| name.starts_with(SCHEDULED)) {
                fs::remove(&copies.join(snapshot))?;
            }
            // They stay if they are not empty.
            let _ = copies.ancestors().take(2).try_for_each(fs::remove_directory);
            fs::remove(&self.paths.state_dir.join(name))?;
        }
        Ok(())
    }

    fn prune_all(&self) -> anyhow::Result<()> {
        let mounts = Mounts::now().into_result()?.context("the kernel lists no file systems")?;
        self.prune_discarded(&mounts, clock::wall_seconds()).and(self.prune_recoveries(&mounts))
    }
}

impl Sensor for Pruner {
    type Reading = ();
    const DELAY: Duration = Duration::from_secs(60);

    async fn read(&mut self, _: &Output<()>) -> Duration {
        let pruner = self.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || pruner.prune_all()).await {
            tracing::warn!("old data could not be deleted: {error:#}");
        }
        INTERVAL
    }
}

impl Real {
    pub(super) fn prepare_marker(&self, act: &Act) -> Option<Marker> {
        let lineage = redundant::find_holder(act, lock(&self.ledger).record())?;
        Marker::before_step(&self.k3s.paths.data_dir, lineage, clock::wall_seconds())
    }

    pub(super) fn steer_pruner(&mut self, seen: &Observed) {
        let lineage = redundant::find_deletable(seen);
        if lineage != self.prunes {
            self.pruner.stop();
            self.prunes.clone_from(&lineage);
        }
        if let Some(lineage) = lineage {
            self.pruner.run_if(true, || Pruner { paths: self.k3s.paths.clone(), lineage });
        }
    }
}

#[cfg(test)]
mod tests;
