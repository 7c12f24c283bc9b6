//! Finds the k3s data that Muster has moved aside instead of deleting it, in directories named `discarded-N`.

use std::path::{Path, PathBuf};

use muster_core::status::Discarded;
use muster_core::types::{Unread, mebibytes};
use muster_sys::edge::fs;
use serde::Serialize;

/// What precedes the number in the name of such a directory.
const NAME_PREFIX: &str = "discarded-";

/// A directory with data that was moved aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DiscardedDir {
    pub path: PathBuf,
    /// Among the directories with the same parent and prefix, the highest number is the newest.
    pub number: u64,
    /// Its size on the disk.
    pub bytes: u64,
    pub newest: bool,
}

/// All discarded directories of k3s's data directory `data`, the oldest first in each parent. They lie next to
/// `data`, or inside it where the data is on a file system of its own.
pub fn list(data: &Path) -> Result<Vec<DiscardedDir>, Unread> {
    Ok(find(data)?.into_iter().map(|aside| DiscardedDir { bytes: size(&aside.path), ..aside }).collect())
}

/// [`list`] without the sizes, which take time.
pub fn find(data: &Path) -> Result<Vec<DiscardedDir>, Unread> {
    let data_name = data.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let data_parent = data.parent().unwrap_or(Path::new("/"));
    let mut found = Vec::new();
    for (parent_dir, prefix) in [
        (data_parent.to_owned(), format!("{data_name}-{NAME_PREFIX}")),
        (data.to_owned(), NAME_PREFIX.to_owned()),
        (data.join("server/db"), NAME_PREFIX.to_owned()),
        // k3s itself moves the database there when it restores a backup.
        (data.join("server/db"), "etcd-old-".to_owned()),
        (data.join("agent/containerd"), NAME_PREFIX.to_owned()),
    ] {
        let Some(names) = fs::known_names(&parent_dir).into_result()? else { continue };
        let mut siblings: Vec<DiscardedDir> = names
            .iter()
            .filter_map(|name| {
                let number = name.strip_prefix(&prefix)?.parse().ok()?;
                Some(DiscardedDir { bytes: 0, path: parent_dir.join(name), number, newest: false })
            })
            .collect();
        siblings.sort_by_key(|aside| aside.number);
        if let Some(newest) = siblings.last_mut() {
            newest.newest = true;
        }
        found.extend(siblings);
    }
    Ok(found)
}

/// The totals of `list`, and the size of the database that is in use.
pub fn sum(data: &Path) -> Result<Discarded, Unread> {
    let found = list(data)?;
    let in_database_dir = found.iter().filter(|aside| aside.path.starts_with(data.join("server/db")));
    let discarded_database_bytes: u64 = in_database_dir.map(|aside| aside.bytes).sum();
    Ok(Discarded {
        count: found.len(),
        bytes: found.iter().map(|aside| aside.bytes).sum(),
        in_use: size(&data.join("server/db")).saturating_sub(discarded_database_bytes),
    })
}

/// The size of a directory on the disk, without following links. Unreadable parts are not counted.
fn size(path: &Path) -> u64 {
    fs::disk_usage(path, |_| true)
}

/// `3 directories, 192 MiB`.
pub fn describe_totals(count: usize, bytes: u64) -> String {
    let directories = if count == 1 { "directory" } else { "directories" };
    format!("{count} {directories}, {}", mebibytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_database_that_a_restore_has_replaced_is_listed() {
        let data = tempfile::tempdir().unwrap();
        let old = data.path().join("server/db/etcd-old-1797714000");
        fs::create_directory(&old, 0o700).unwrap();
        assert_eq!(find(data.path()).unwrap()[0].path, old);
    }

    #[test]
    fn every_place_is_looked_at_and_the_newest_of_each_is_known() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("k3s");
        for name in [
            "k3s-discarded-9",
            "k3s-discarded-10",
            "k3s/discarded-1",
            "k3s/server/db/discarded-2",
            "k3s/server/db/etcd",
        ] {
            fs::create_directory(&root.path().join(name), 0o700).unwrap();
            fs::write_atomic(&root.path().join(name).join("file"), &[7; 8192], 0o600).unwrap();
        }
        for other in ["k3s-discarded-x", "rke2-discarded-1", "discarded-4"] {
            fs::create_directory(&root.path().join(other), 0o700).unwrap();
        }
        let found = list(&data).unwrap();
        let seen: Vec<_> = found
            .iter()
            .map(|aside| (aside.path.strip_prefix(root.path()).unwrap().to_str().unwrap(), aside.newest))
            .collect();
        assert_eq!(
            seen,
            [
                ("k3s-discarded-9", false),
                ("k3s-discarded-10", true),
                ("k3s/discarded-1", true),
                ("k3s/server/db/discarded-2", true)
            ]
        );
        assert!(found.iter().all(|aside| aside.bytes >= 8192));
        let sum = sum(&data).unwrap();
        assert!(
            sum.count == 4 && sum.bytes >= 4 * 8192 && sum.in_use >= 8192 && sum.in_use < sum.bytes,
            "{sum:?}"
        );
        assert_eq!(list(&root.path().join("nothing/k3s")).unwrap(), []);
    }
}
