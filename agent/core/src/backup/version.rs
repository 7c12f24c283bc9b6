//! The order of a cluster's backups, and the version of the data in them.

use serde::{Deserialize, Serialize};

use crate::types::{CaHash, ClusterId};

/// Tells whether a server lacks writes that a backup has. It does not order backups: see [`Rank`].
///
/// The era and the recovery are compared first, because a restore or a recovery can lower etcd's revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DataVersion {
    pub era: u64,
    /// The number of the cluster's latest recovery.
    pub recovery: u64,
    /// etcd's revision.
    pub revision: u64,
}

/// The part of a backup's description that the rules use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupInfo {
    pub id: String,
    pub cluster: ClusterId,
    /// A restored cluster keeps its CA, so this identifies a lineage of backups.
    pub ca: CaHash,
    pub version: DataVersion,
    /// By its maker's clock, in seconds since 1970.
    pub taken_unix: i64,
    /// See [`next_sequence`].
    pub sequence: i64,
}

impl BackupInfo {
    pub fn rank(&self) -> Rank<'_> {
        Rank { era: self.version.era, sequence: self.sequence, id: &self.id }
    }
}

/// The order in which the backups of a lineage were made. The greatest one is the latest.
///
/// It ignores etcd's revision and the recovery number, because both decrease when a disk is rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank<'a> {
    pub era: u64,
    pub sequence: i64,
    pub id: &'a str,
}

/// The sequence number of a new backup, by a hybrid logical clock. It exceeds the `known` numbers of earlier backups,
/// in case the clock is wrong. It is at least the current time, in case a rolled-back disk has forgotten backups.
pub fn next_sequence(now_unix: i64, known: impl IntoIterator<Item = i64>) -> i64 {
    known.into_iter().map(|last| last.saturating_add(1)).fold(now_unix, i64::max)
}
