//! Damage to k3s's files, as the files themselves show it.

use std::path::PathBuf;
use std::time::Duration;

use crate::types::Unread;

/// A file that was read, and is not what k3s writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedFile {
    pub path: PathBuf,
    /// What is wrong, such as "is empty". It never quotes the file.
    pub fault: &'static str,
    /// Whether it holds etcd's data. k3s or Muster can make or fetch every other file again.
    pub is_etcd: bool,
}

/// The state of this machine's files, and its past repairs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageSeen {
    /// The damaged files. While k3s is Ready, only its binaries are checked.
    pub files: Vec<DamagedFile>,
    /// The first file that could not be read. It counts neither as intact nor as damaged.
    pub unread: Option<Unread>,
    /// Whether etcd's log is unverified. A truncated log looks intact until it is compared with etcd's database.
    pub is_log_unverified: bool,
    /// The repairs of the last hour in this boot.
    pub recent_repairs: usize,
    /// How often this machine was damaged in the last week.
    pub times_damaged: usize,
    /// How often this machine was repaired in the last week, also counting hangs and replacements.
    pub times_repaired: usize,
    /// Whether the file system of k3s's data has refused a test write, whatever its mount's flags say.
    pub is_read_only: bool,
    /// Whether a repair waits for the pods to stop, or cleans up after them.
    pub is_stopping_pods: bool,
    /// Why the last repair that stops the pods has failed.
    pub repair_failure: Option<String>,
    /// The size of etcd's database.
    pub etcd_bytes: u64,
    /// The size of the copies of etcd's database that a starting k3s has written so far.
    pub copied_bytes: u64,
    pub is_healing_off: bool,
}

/// The time that a database of this size adds to a start. k3s copies and defragments it before it answers.
pub fn time_to_load(etcd_bytes: u64) -> Duration {
    /// Four passes over the file, on a disk that manages 16 MiB a second.
    const BYTES_PER_SECOND: u64 = 4 << 20;

    Duration::from_secs(etcd_bytes / BYTES_PER_SECOND)
}

impl DamageSeen {
    pub fn find_damaged_etcd_file(&self) -> Option<&DamagedFile> {
        self.files.iter().find(|file| file.is_etcd)
    }

    /// Whether a repair must not move damaged files aside, because etcd is or may be damaged as well. k3s could
    /// restore files such as its certificate authorities only from etcd.
    pub fn must_keep_files(&self) -> bool {
        let etcd_may_be_unreadable = self.is_log_unverified && self.unread.is_some();
        self.find_damaged_etcd_file().is_some() || etcd_may_be_unreadable
    }
}
