//! The heartbeat that servers keep rewriting in the store, to show that their cluster runs.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{BackupInfo, DataVersion};
use crate::founding::Certificate;
use crate::types::{CaHash, ClusterId, Instance};

/// A heartbeat of this age counts as stopped. A running server rewrites it every minute.
pub const HEARTBEAT_SILENCE: Duration = Duration::from_secs(90);
/// How much newer than its cluster's last heartbeat a backup may seem. The server's clock dates the backup, and a store
/// accepts requests from a clock that is wrong by up to 15 minutes.
const MAX_LAG_SECONDS: i64 = 20 * 60;

/// The heartbeat's content. It lists every machine that may hold the cluster's data. Muster proves that a cluster is
/// lost with this list, because the list of voters that a server has saved may be out of date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    pub cluster: ClusterId,
    /// Muster 0.4.0 writes neither this nor the era.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<CaHash>,
    #[serde(default)]
    pub era: u64,
    /// The number of the cluster's latest recovery from a lost quorum.
    pub recovery: u64,
    /// The name of each server, including those that are joining. Empty if the cluster has no cloud.
    pub servers: BTreeMap<Instance, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
    /// Where the cluster keeps its backups, if it no longer uses the bucket folder with this heartbeat.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<String>,
    /// Whether `muster pause` is in force. If so, the heartbeat may have stopped on purpose.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
}

/// An operator's last return to an older backup. The data written between the backup and the rewind is given up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    pub backup: String,
    /// The first version of the data that continues that backup.
    pub since: DataVersion,
}

impl Roster {
    /// The roster of a cluster without a cloud, before any recovery.
    pub fn of(certificate: &Certificate) -> Self {
        Self {
            cluster: certificate.cluster_id.clone(),
            ca: Some(certificate.ca_hash.clone()),
            era: certificate.era,
            recovery: 0,
            servers: BTreeMap::new(),
            rewind: None,
            moved_to: None,
            is_paused: false,
        }
    }

    /// The roster for a folder that the cluster has left. It lists a placeholder server that can never be proven
    /// gone, so nothing is restored from there automatically.
    pub fn moved(certificate: &Certificate, to: &str) -> Self {
        let name = format!("a server that stores its backups in {to}");
        let servers = [(Instance::unidentified(&name), name)].into();
        Self { servers, moved_to: Some(to.to_owned()), ..Self::of(certificate) }
    }
}

/// The last heartbeat in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// By the store's clock.
    pub age: Duration,
    pub written_unix: i64,
    /// An older Muster may write none.
    pub roster: Option<Roster>,
}

impl Heartbeat {
    /// Whether the backup is so much newer than this heartbeat that a cluster must have run without heartbeats.
    pub fn is_long_before(&self, backup: &BackupInfo) -> bool {
        backup.taken_unix > self.written_unix.saturating_add(MAX_LAG_SECONDS)
    }
}
