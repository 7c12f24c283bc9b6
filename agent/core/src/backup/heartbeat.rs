//! The heartbeat that servers write to the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{ClusterId, Instance, Known};

/// How many seconds older than a backup the heartbeat of its cluster may be: a store takes requests from clocks that
/// are wrong by up to 15 minutes.
const MAX_LAG: i64 = 20 * 60;

/// Every machine that may hold the cluster's data. A server's own list of voters may be old, so the proof of a
/// loss rests on this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    pub cluster: ClusterId,
    /// The number of the cluster's latest recovery.
    pub recovery: u64,
    /// The name of each server, including those that are joining.
    pub servers: BTreeMap<Instance, String>,
    /// The servers that have been silent since before the newest backup.
    #[serde(default)]
    pub behind: BTreeSet<String>,
}

/// The last heartbeat in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// By the store's clock.
    pub age: Duration,
    /// In seconds since 1970.
    pub written_unix: i64,
    /// None unless every server has an instance ID.
    pub roster: Option<Roster>,
}

impl Heartbeat {
    /// How long the cluster has been silent. Unknown if it made a backup after its last heartbeat.
    pub fn silence(&self, backup_unix: i64) -> Known<Duration> {
        if self.written_unix.saturating_add(MAX_LAG) < backup_unix {
            let cause =
                "its servers had stopped writing their mark to the store before they made the newest backup";
            return Known::unknown("the mark", cause);
        }
        Known::Yes(self.age)
    }
}
