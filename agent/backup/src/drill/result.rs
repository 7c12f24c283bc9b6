//! What this machine remembers of its last drill.

use muster_sys::edge::fs::state::StateFile;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillResult {
    /// The name of the backup.
    pub id: String,
    /// When it was tried, seconds since 1970.
    pub at_unix: i64,
    /// Objects that the API counted.
    pub objects: u64,
    pub seconds: u64,
    /// Why it failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

pub const LAST_DRILL: StateFile<DrillResult> =
    StateFile::json("drill.json", "the next test of a backup writes it again");

/// When this machine last verified a backup because it could not run a drill, in seconds since 1970.
pub const LAST_VERIFIED_AT: StateFile<i64> =
    StateFile::json("backup-verified.json", "the next test of a backup writes it again");
