//! Runs fsync on the files that k3s writes once without a sync, but needs at every later start: its keys,
//! passwords, etcd member name and unpacked programs. A power cut could otherwise leave them empty.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use muster_sys::edge::fs;

use crate::Paths;

/// Directories in the data directory, with the number of levels that hold such files.
const DIRECTORIES: [(&str, usize); 6] =
    [("agent", 1), ("server", 1), ("server/tls", 2), ("server/cred", 1), ("server/db/etcd", 1), ("data", 4)];

/// A file's inode, size, and time of modification in seconds and nanoseconds.
type Version = (u64, u64, i64, i64);

/// The versions of those files that are known to be on the disk.
#[derive(Default)]
pub struct Synced(HashSet<Version>);

impl Synced {
    /// Syncs the files that are new or have changed, and returns their number. One that fails is tried again
    /// by the next call.
    pub fn catch_up(&mut self, paths: &Paths) -> usize {
        let synced_before = std::mem::take(&mut self.0);
        let top_level_only = 1;
        self.visit(fs::directory_of(&paths.node_password()), top_level_only, &synced_before);
        for (directory, levels) in DIRECTORIES {
            self.visit(&paths.data_dir.join(directory), levels, &synced_before);
        }
        self.0.difference(&synced_before).count()
    }

    fn visit(&mut self, directory: &Path, levels: usize, synced_before: &HashSet<Version>) {
        const RETRIED: &str = "the next call looks again";
        for name in fs::known_names(directory).assume_absent(RETRIED).unwrap_or_default() {
            let path = directory.join(name);
            let Some(entry) = fs::known_entry(&path).assume_absent(RETRIED) else { continue };
            let version = (entry.ino(), entry.len(), entry.mtime(), entry.mtime_nsec());
            if entry.is_dir() && levels > 1 {
                self.visit(&path, levels - 1, synced_before);
            } else if entry.is_file() {
                let is_on_disk = synced_before.contains(&version) || fs::sync_file(&path).is_ok();
                if is_on_disk {
                    self.0.insert(version);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_of_a_key_is_synced_once_and_nothing_of_the_pods_or_etcds_log() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let write = |path: &Path, content: &str| {
            fs::create_directory(fs::directory_of(path), 0o700).unwrap();
            fs::write_volatile(path, content.as_bytes(), 0o600).unwrap();
        };
        let mut synced = Synced::default();
        assert_eq!(synced.catch_up(&paths), 0);
        for other in ["agent/containerd/meta.db", "server/db/etcd/member/wal/0.wal", "storage/volume/file"] {
            write(&paths.data_dir.join(other), "");
        }
        assert_eq!(synced.catch_up(&paths), 0);
        write(&paths.node_password(), "");
        let own = ["agent/client-kubelet.key", "server/tls/etcd/peer-ca.key", "data/0a/bin/aux/iptables"];
        for path in own {
            write(&paths.data_dir.join(path), "");
        }
        assert_eq!((synced.catch_up(&paths), synced.catch_up(&paths)), (4, 0));
        write(&paths.node_password(), "filled in");
        assert_eq!(synced.catch_up(&paths), 1);
    }
}
