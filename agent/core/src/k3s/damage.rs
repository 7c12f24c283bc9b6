//! Damage to k3s's files, as the files themselves show it.

use std::path::PathBuf;

/// A file that was read, and is not what k3s writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedFile {
    pub path: PathBuf,
    /// What is wrong, such as "is empty". It never quotes the file.
    pub fault: &'static str,
    /// Whether it holds etcd's data. k3s or Muster can make or fetch every other file again.
    pub is_etcd: bool,
}

impl DamagedFile {
    pub fn is_etcd_log(&self) -> bool {
        self.path.ends_with("member/wal")
    }
}

/// The state of this machine's files, and its past repairs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageSeen {
    /// While k3s is Ready, only its programs are checked.
    pub files: Vec<DamagedFile>,
    /// The repairs of the last hour in this boot.
    pub recent_repairs: usize,
    /// How often this machine was damaged in the last week.
    pub times_damaged: usize,
    /// The same, with hangs and replacements.
    pub times_repaired: usize,
    /// Whether the file system of k3s's data is read-only.
    pub is_read_only: bool,
    /// Whether healing is off.
    pub only_reports: bool,
}

impl DamageSeen {
    pub fn of_etcd(&self) -> Option<&DamagedFile> {
        self.files.iter().find(|file| file.is_etcd)
    }
}
