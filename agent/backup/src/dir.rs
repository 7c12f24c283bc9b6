//! The directory with a machine's complete backups.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::types::{CaHash, ClusterId, Known, try_known};
use muster_sys::edge::fs::{self, FsError};
use tempfile::TempDir;

use super::pack::{self, BackupHeader, PackError};
use super::rule;

const BACKUP_EXTENSION: &str = ".muster-backup";
/// File extension of the empty marker that says that a backup was uploaded to the store (the bucket).
const STORED_EXTENSION: &str = ".stored";
const SCRATCH_PREFIX: &str = "unfinished-";
/// The free space to leave for etcd and k3s is the smaller of these two.
const RESERVE_BYTES: u64 = 1 << 30;
const RESERVE_PERCENT: u64 = 10;

#[derive(Debug, Clone)]
pub struct BackupDir(PathBuf);

impl BackupDir {
    pub fn new(state_dir: &Path) -> Self {
        Self(state_dir.join("backups"))
    }

    /// The path of a backup. None if the name is not that of a backup.
    pub fn path(&self, id: &str) -> Option<PathBuf> {
        muster_core::backup::made_at(id).map(|_| self.0.join(format!("{id}{BACKUP_EXTENSION}")))
    }

    /// A new directory for unfinished backups, deleted when it is dropped. One that a crash left behind is
    /// deleted after a day.
    pub fn scratch_dir(&self) -> Result<TempDir, FsError> {
        fs::create_directory(&self.0, 0o700)?;
        let names = fs::known_names(&self.0).assume_absent("leftovers are then not deleted");
        for name in names.into_iter().flatten().filter(|name| name.starts_with(SCRATCH_PREFIX)) {
            let path = self.0.join(name);
            let found = fs::known_metadata(&path).assume_absent("a leftover of unknown age is not deleted");
            let age = found.and_then(|found| found.modified().ok()?.elapsed().ok());
            if age.is_some_and(|age| age > Duration::from_secs(86_400)) {
                fs::remove_tree(&path)?;
            }
        }
        let made = tempfile::Builder::new().prefix(SCRATCH_PREFIX).tempdir_in(&self.0);
        made.map_err(FsError::changing(&self.0, "create a directory in"))
    }

    /// Moves a finished backup into the directory.
    pub fn put(&self, id: &str, file: &Path) -> Result<(), FsError> {
        let path = self.path(id).unwrap_or_else(|| self.0.join("unnamed"));
        fs::rename(file, &path)?;
        fs::sync_directory_of(&path)
    }

    fn stored_marker(&self, id: &str) -> PathBuf {
        self.0.join(format!("{id}{STORED_EXTENSION}"))
    }

    /// Notes that a backup is in the store.
    ///
    /// # Errors
    /// A disk error. Then the backup is uploaded again.
    pub fn note_stored(&self, id: &str) -> Result<(), FsError> {
        fs::write_atomic(&self.stored_marker(id), b"", 0o600)
    }

    /// Whether this machine put a backup into the store.
    pub fn is_stored(&self, id: &str) -> bool {
        fs::known_there(&self.stored_marker(id)).assume_absent("the backup is then uploaded again").is_some()
    }

    /// The names of all files that look like backups.
    pub fn names(&self) -> Vec<String> {
        let mut names = fs::known_names(&self.0)
            .assume_absent("the names only decide when to list, prune or wait")
            .unwrap_or_default();
        names.retain(|name| name.ends_with(BACKUP_EXTENSION));
        names.sort();
        names
    }

    /// All backups, the latest last, with the sizes of their files. Files that cannot be read are left out.
    pub fn list(&self) -> Known<Vec<(BackupHeader, u64)>> {
        let Some(names) = try_known!(fs::known_names(&self.0)) else { return Known::Yes(Vec::new()) };
        let mut found: Vec<(BackupHeader, u64)> =
            names.iter().filter_map(|name| self.describe(name)).collect();

        // A backup's rank orders it only among those with the same CA: one cluster and its restores. So group the
        // backups by CA, and order the groups by the time of their last backup.
        found.sort_by_key(|(header, _)| header.taken_unix);
        rule::inherit_recoveries(found.iter_mut().map(|(header, _)| header));
        // `found` is sorted by time, so each CA's last backup overwrites the earlier ones in this map.
        let last_taken: BTreeMap<CaHash, i64> =
            found.iter().map(|(header, _)| (header.ca.clone(), header.taken_unix)).collect();
        found.sort_by(|(one, _), (other, _)| {
            (last_taken.get(&one.ca), one.rank()).cmp(&(last_taken.get(&other.ca), other.rank()))
        });
        Known::Yes(found)
    }

    /// The header and size of a file. `None` if it cannot be read, or is not the backup that its name says.
    fn describe(&self, name: &str) -> Option<(BackupHeader, u64)> {
        let path = self.path(name.strip_suffix(BACKUP_EXTENSION)?)?;
        let file =
            fs::known_metadata(&path).assume_absent("the backup is then neither offered nor pruned")?;
        let header = pack::about(&path).ok()?;
        name.starts_with(&header.id).then_some((header, file.len()))
    }

    /// Deletes the expired backups of the cluster with this CA and of its restores, apart from `except`.
    /// Returns their IDs. Backups of other clusters stay, whatever their age.
    pub fn prune(&self, ca: &CaHash, now_unix: i64, except: Option<&str>) -> Vec<String> {
        let Known::Yes(found) = self.list() else { return Vec::new() };
        let with_this_ca: Vec<BackupHeader> =
            found.into_iter().map(|(header, _)| header).filter(|header| header.ca == *ca).collect();
        let kept = rule::select_retained(&with_this_ca, now_unix);
        let expired = with_this_ca
            .iter()
            .filter(|header| !kept.contains(header.id.as_str()) && except != Some(&header.id));
        let mut deleted = Vec::new();
        for header in expired {
            if self.path(&header.id).is_some_and(|path| fs::remove(&path).is_ok()) {
                drop(fs::remove(&self.stored_marker(&header.id)));
                deleted.push(header.id.clone());
            }
        }
        deleted
    }

    /// Checks that the disk has room for `bytes` more bytes.
    pub fn ensure_room(&self, bytes: u64) -> anyhow::Result<()> {
        let dir =
            self.0.ancestors().find(|dir| !fs::known_metadata(dir).is_absent()).unwrap_or(Path::new("/"));
        let Ok(disk) = nix::sys::statvfs::statvfs(dir) else { return Ok(()) };
        let size = disk.fragment_size();
        let free = disk.blocks_available() * size;
        let total = disk.blocks() * size;
        let reserve = RESERVE_BYTES.min(total / 100 * RESERVE_PERCENT);
        let mib = |bytes: u64| bytes >> 20;
        anyhow::ensure!(
            free.saturating_sub(bytes) >= reserve,
            "{} has {} MiB free; {} MiB are needed, and {} MiB stay free for k3s",
            dir.display(),
            mib(free),
            mib(bytes).max(1),
            mib(reserve)
        );
        Ok(())
    }
}

/// Checks that a file is a complete backup of this cluster with this name.
pub fn verify_backup(
    path: &Path,
    id: &str,
    cluster: &ClusterId,
    key: &muster_core::identity::BackupKey,
) -> Result<BackupHeader, PackError> {
    let (header, _) = pack::open(path, key, None)?;
    if header.id == id && header.cluster_id == *cluster {
        Ok(header)
    } else {
        Err(PackError::Damaged(format!("it is backup {} of cluster {}", header.id, header.cluster)))
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the tests put files of others there")]
mod tests {
    use super::super::pack::testing::{about, backup, key};
    use super::*;

    #[test]
    fn what_is_whole_is_listed_and_what_is_old_goes() {
        let directory = tempfile::tempdir().unwrap();
        let backup_dir = BackupDir::new(directory.path());
        assert!(backup_dir.list().yes().unwrap().is_empty());
        let token = "correct-horse-battery-staple";
        let now = 1_797_714_000;
        let mut names = Vec::new();
        for days in [40, 39, 0] {
            let taken = now - days * 86_400;
            let header = about(&rule::name(taken, [0, 0, days as u8]), taken);
            let scratch = backup_dir.scratch_dir().unwrap();
            let file = scratch.path().join("one");
            backup(&file, &header, token, 1_000);
            assert_eq!(verify_backup(&file, &header.id, &header.cluster_id, &key(token)).unwrap(), header);
            assert!(verify_backup(&file, "another", &header.cluster_id, &key(token)).is_err());
            backup_dir.put(&header.id, &file).unwrap();
            names.push(header.id);
        }
        // Unrelated files do not count, and neither does a backup under another name.
        let path = backup_dir.path(&names[0]).unwrap();
        std::fs::copy(&path, backup_dir.path(&rule::name(now, [9, 9, 9])).unwrap()).unwrap();
        std::fs::write(path.with_file_name("notes.txt"), "mine").unwrap();
        let listed = |backup_dir: &BackupDir| -> Vec<String> {
            backup_dir.list().yes().unwrap().iter().map(|(about, _)| about.id.clone()).collect()
        };
        assert_eq!(listed(&backup_dir), names);
        let ca = about("", 0).ca;
        assert!(backup_dir.prune(&CaHash::from_digest(&[7; 32]), now, None).is_empty());
        assert_eq!(backup_dir.prune(&ca, now, Some(&names[0])), names[1..2]);
        assert_eq!(backup_dir.prune(&ca, now, None), names[..1]);
        assert_eq!(listed(&backup_dir), names[2..]);
        assert!(path.with_file_name("notes.txt").exists());
        assert!(backup_dir.ensure_room(1).is_ok());
        assert!(backup_dir.ensure_room(1 << 60).unwrap_err().to_string().contains("MiB free"));
    }
}
