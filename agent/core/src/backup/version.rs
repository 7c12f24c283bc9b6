//! The order of a cluster's data. It rests on no clock.

use serde::{Deserialize, Serialize};

use crate::types::{CaHash, ClusterId};

/// How new some data is, in a backup or on a server. The greater value is newer.
///
/// A restore or a recovery may go back to a lower revision, so these come first.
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
    /// A restored cluster keeps its CA, so this identifies a line of backups.
    pub ca: CaHash,
    pub version: DataVersion,
    /// By its maker's clock, in seconds since 1970.
    pub taken_unix: i64,
}
